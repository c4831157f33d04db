"""Reads shell scripts, compose files and the command lines of systemd units, as people write them. Runs nothing."""
