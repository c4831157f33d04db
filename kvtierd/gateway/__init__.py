"""The gateway in front of the engines: its driver, its client and its list of workers."""
