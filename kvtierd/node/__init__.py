"""The running node: its state, the components of the daemon's loop, and the control verbs."""
