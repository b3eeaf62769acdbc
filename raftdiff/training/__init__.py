"""Learning: the optimizer steps of a round, and how large they are. Nothing here needs a run folder."""
