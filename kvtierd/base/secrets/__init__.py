"""Reads secrets from their files, and keeps them out of logs, events and bundles."""
