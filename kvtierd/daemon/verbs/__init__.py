"""The control service: what operators can ask of the running node."""
