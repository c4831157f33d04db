"""Decides under which name and role this node joins its cluster, and sets another node's state aside."""
