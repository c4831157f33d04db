"""Connects the running node to its cluster: coordinator, peer network, and the clients that follow the master."""
