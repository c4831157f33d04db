"""``kvtierctl trial``: tries the planned pool on this host, without a model and without the daemon."""
