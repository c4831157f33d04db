"""Recorded command-line profiles of SGLang versions; ``make engine-versions`` records more."""
