"""The backend without systemd: one small process keeps each unit."""
