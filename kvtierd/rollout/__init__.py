"""Decides every planned restart, and the revision of every start. Begin with ``decision``."""
