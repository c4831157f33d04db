"""Parses command lines as people write them: engines, ``docker run`` and unit files. Runs nothing."""
