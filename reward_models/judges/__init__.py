"""Models that compare or grade samples, for AI feedback and as rewards."""
