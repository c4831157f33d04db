"""Predicts what a new plan changes on a running node, and what that costs in cached blocks and requests."""
