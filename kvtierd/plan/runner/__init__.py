"""Plans what a unit needs on the host or in a container: programs, home, device files and docker's command."""
