"""Sampling from and training of causal and encoder-decoder language models."""
