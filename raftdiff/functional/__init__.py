"""Pure functions: losses, sample selection, reward combination and statistics."""
