"""Pure functions: losses, sample selection, reward combination, statistics and evaluation."""
