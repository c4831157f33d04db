"""Parses the output lines of units, removes clients' text, and tracks the progress of a start."""
