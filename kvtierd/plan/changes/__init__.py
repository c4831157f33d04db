"""Compares a new plan with the plan in force, to find the units that need a restart."""
