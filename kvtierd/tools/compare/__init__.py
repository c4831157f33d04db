"""Benchmarks one engine without a cache, with its prefix cache, and with the pool."""
