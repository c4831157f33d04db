"""Connects local clients to the MetaService: listening, admission, dialling and health checks."""
