"""The pool as a whole: its state, its recovery after a fault, failover between masters, and the SSD tier."""
