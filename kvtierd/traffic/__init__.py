"""The clients' view: what requests each model gets, how they end, and whether that is an outage."""
