"""The node's records in the state directory: plan, applied settings, adjustments, identities and detached engines."""
