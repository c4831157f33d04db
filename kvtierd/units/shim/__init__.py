"""The backend without systemd: a small shim process supervises each unit."""
