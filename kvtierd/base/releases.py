"""The floor of live upgrades."""

PREVIOUS_RELEASE = "0.6.0"
