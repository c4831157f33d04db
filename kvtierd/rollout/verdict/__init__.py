"""Decides whether a node is good after a change of its settings, as for ``kvtierctl apply --wait``."""
