"""The backend that runs each unit as a transient systemd service."""
