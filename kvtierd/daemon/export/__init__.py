"""Prometheus metrics and the status page, served over HTTP."""
