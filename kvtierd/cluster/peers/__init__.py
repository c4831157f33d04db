"""gRPC between nodes: server, links, heartbeats and the cached view of the master."""
