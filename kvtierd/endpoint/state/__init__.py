"""The endpoint's state machine and epochs, and the files that carry them across a restart."""
