"""The node's settings, plan and units, and how a new plan is put in force on the host."""
