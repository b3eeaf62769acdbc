"""LoRA adapters: attaching, saving, reading and merging them."""
