"""The cluster's certificate authority, and mutual TLS between nodes."""
