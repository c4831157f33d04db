"""``kvtierctl doctor``: host and configuration checks, their runner, and the support bundle."""
