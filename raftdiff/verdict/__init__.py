"""Judging a model from its evaluations: gains, faults, and the verdict, as pure functions."""
