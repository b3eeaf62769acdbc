"""Sample, score and evaluate, for a run or for any other caller."""
