"""Conditioning of diffusion pipelines: prompts, input images and their cached encodings."""
