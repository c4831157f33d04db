"""Connections between the endpoints of different nodes."""
