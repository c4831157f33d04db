"""The parts of the supervisor: the state of each unit, sampling, probing and actions."""
