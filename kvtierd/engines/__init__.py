"""Looks after running engines: readiness, metrics, hangs, keys, draining, and their wait for the pool."""
