"""The lease election as a state machine without I/O, and the epochs that it stores."""
