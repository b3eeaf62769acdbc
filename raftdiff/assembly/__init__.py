"""Build the models, rewards, prompts and data of a run from its configuration."""
