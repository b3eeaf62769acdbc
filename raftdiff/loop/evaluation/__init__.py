"""Evaluating a policy against its base model, in a run and outside of one."""
