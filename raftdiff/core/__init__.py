"""The contracts of models, rewards and algorithms, the data that they exchange, errors, and the plugin registry."""
