"""The schema of a run's settings, and how they are loaded and overridden."""
