"""The kvtierd process. It builds the components of the other packages, and calls them in a loop."""

from kvtierd.daemon.program import argument_parser, main

__all__ = ["argument_parser", "main"]
