"""Workload tools: datasets, load generation, reports, pool sizing, tier verification and the demo."""
