"""Decides whether a node is good after a change of its settings: ``kvtierctl apply --wait``."""
