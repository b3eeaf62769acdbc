"""A simulated CUDA device, for testing on machines without a GPU. See README.md in this folder."""
