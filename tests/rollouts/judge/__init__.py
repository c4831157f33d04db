"""Judges a run by what the backend, the wire and the operator see. README.md lists the invariants."""
