"""Monitoring: samples engines, the pool and the host, and derives snapshots. A missing value is unknown, never zero."""
