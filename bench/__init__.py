"""Benchmarks, with guards against getting worse. README.md says how to run them."""
