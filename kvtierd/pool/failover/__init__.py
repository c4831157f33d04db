"""Moves the MetaService and its clients to a new master, after a fault or in a planned switchover."""
