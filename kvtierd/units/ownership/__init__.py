"""Finds out which processes and listening ports belong to units."""
