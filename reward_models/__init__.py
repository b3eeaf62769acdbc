"""Built-in rewards. Each is a subclass of `raftdiff.core.reward.Reward`."""
