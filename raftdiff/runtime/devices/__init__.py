"""Devices: their memory, batch sizes, precision, and torch's state."""
