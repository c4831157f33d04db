"""Proves that an engine gets right hits from its tiers: for ``kvtierctl verify``, and after each start."""
