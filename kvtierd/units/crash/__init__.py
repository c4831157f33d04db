"""Finds the cause of a unit's crash or failed start in its exit status and output."""
