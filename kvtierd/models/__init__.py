"""Reads a model's config.json: which layers it has, and what KV each of them keeps."""
