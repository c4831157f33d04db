"""Verifies that each cache tier of an engine serves a prompt and yields the same output."""
