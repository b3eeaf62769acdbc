"""Algorithms that add noise to finished samples and train on their advantages: DiffusionNFT and RAM."""
