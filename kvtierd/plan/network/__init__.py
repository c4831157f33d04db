"""Plans ports, addresses and TLS, and how clients without an endpoint reach the master."""
