"""The gateway in front of the engines: which engines it lists, its client, and the driver for SMG."""
