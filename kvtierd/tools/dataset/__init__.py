"""Reads, converts and generates benchmark datasets."""
