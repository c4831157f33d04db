"""Everything that surrounds the simulated daemons: hosts, processes, network, pool and gateway."""
