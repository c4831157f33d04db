"""The protocol, TLS and counters of connections between endpoints."""
