"""Pool sizing: bytes per token, demand, and the hit rate for each pool size."""
