"""The alignment loop: sample, score, select, train, evaluate and publish, round by round."""
