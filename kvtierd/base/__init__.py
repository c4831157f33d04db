"""Helpers that know nothing of pools or engines: files, clocks, background tasks, HTTP, secrets."""
