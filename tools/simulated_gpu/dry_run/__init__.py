"""Run raftdiff on the simulated GPU at the real sizes of its models, without their weights."""
