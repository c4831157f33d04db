"""Modes lease and static, and nodes that only follow."""
