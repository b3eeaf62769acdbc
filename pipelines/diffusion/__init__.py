"""Sampling from and training any diffusers pipeline through its own `__call__`."""
