"""Samplers and policies for diffusers pipelines and language models, and their LoRAs."""
