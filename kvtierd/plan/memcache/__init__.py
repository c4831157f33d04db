"""Describes what each MemCache release needs and can do, and how its processes are launched."""
