"""Interfaces to MemCache: launcher scripts, the MetaService's REST API, health checks and the wire format."""
