"""Alignment algorithms. Each selects training examples from scored samples, and computes their loss."""
