"""Returns a node to settings that proved good: ``kvtierctl rollback``."""
