"""Removes the wrong blocks that an engine makes when it ignores a failed load."""
