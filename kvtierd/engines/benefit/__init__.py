"""Whether the pool shortens the time to first token (TTFT) of an engine."""
