"""Keeping a run folder: checkpoints, resuming, the exported LoRA and the report."""
