"""A seeded simulation of whole daemons. See README.md."""
