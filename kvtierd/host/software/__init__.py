"""Probes interpreters and images for MemCache, CANN's variables and the engines' options."""
