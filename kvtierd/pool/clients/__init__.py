"""Finds this node's clients of the pool, and restarts those that do not reconnect."""
