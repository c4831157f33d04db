"""Automatic actions: rules propose them from snapshots, budgets limit them, and a journal records them."""
