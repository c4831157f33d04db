"""The part of ``guard_check.py`` that runs in the engine's interpreter, on an emulated node."""
