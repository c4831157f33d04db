"""Plans a node's part of the pool: its ranks, memory, SSDs and configuration files."""
