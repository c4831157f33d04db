"""The policy controller, with its inputs and actions."""
