"""Reads the host's inventory, and manages its hugepages, the /etc/hosts alias and MemCache's TLS files."""
