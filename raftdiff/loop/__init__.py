"""A run: its rounds, its folder, its time, and when it evaluates."""
