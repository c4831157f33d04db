"""The gateway in front of the engines: which engines it lists, its client, and its own server with its driver."""
