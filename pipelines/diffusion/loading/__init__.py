"""Loading diffusion pipelines from the Hub, from folders and from single files."""
