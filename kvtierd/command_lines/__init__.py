"""Parses command lines as people write them: engines, ``docker run`` and shell words. Runs nothing."""
