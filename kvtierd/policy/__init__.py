"""The policy: turns snapshots into proposed actions, within budgets. The whole package is pure: no I/O, no clock."""
