"""This node's part in its cluster."""
