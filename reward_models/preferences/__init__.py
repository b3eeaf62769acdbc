"""Preference models: their training, and their use as rewards."""
