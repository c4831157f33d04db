"""Detection of engines that answer /health and make no progress."""
