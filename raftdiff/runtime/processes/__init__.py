"""Processes: their start, signals and terminal, and the work that they share."""
