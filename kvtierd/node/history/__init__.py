"""The one record of the settings that a node was given, and of how they fared. Begin with ``entries``."""
