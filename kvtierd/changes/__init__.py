"""Stops a change of settings, weights or image that has broken one engine from reaching the others."""
