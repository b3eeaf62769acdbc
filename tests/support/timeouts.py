"""The time limit of tests that wait for a condition."""

HANG_TIMEOUT_S = 180
"""Only ends a test that hangs, so it is long enough for a busy machine. No test may pass because it expires."""
