"""Small versions of the papers' experiments on public models (docs/results.md#public-models)."""
