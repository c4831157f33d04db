"""Collects this host's inputs for the planner, and adds the host's own refusals and notes to a plan."""
