"""Refuses cards, cluster settings and combinations of versions with which a plan cannot work."""
