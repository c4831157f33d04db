"""Executes the commands that the daemon sends to the endpoint's control socket."""
