"""Executes the policy's proposals and records each action, its reason and its outcome in a journal."""
