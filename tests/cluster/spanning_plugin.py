"""A plugin whose engine spans several hosts."""

MODULE = """
from kvtierd_refengine.plugin import RefengineDriver

from kvtierd.hookspecs import hookimpl


class Parts(RefengineDriver):
    name = "parts"
    multi_host_options = ("--port",)


@hookimpl
def kvtierd_engine_drivers():
    return [Parts()]
"""
