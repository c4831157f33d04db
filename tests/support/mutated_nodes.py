"""Takes a safeguard out of real daemons and their endpoints, for a control that shows the harm."""

import os

SITECUSTOMIZE = """
import os
import sys

if "kvtierd.daemon" in sys.orig_argv:
    from kvtierd.plan import memcache_units

    def endpoint_unit(*arguments, make=memcache_units._endpoint_unit):
        unit = make(*arguments)
        return unit.model_copy(update={{"env": unit.env | {{"PYTHONPATH": os.path.dirname(__file__)}}}})

    memcache_units._endpoint_unit = endpoint_unit
    exec({in_daemon!r})
if "kvtierd.endpoint" in sys.orig_argv:
    exec({in_endpoint!r})
"""


def mutate_nodes(monkeypatch, directory, *, in_daemon="", in_endpoint=""):
    """Has the daemons that start from now on, and their endpoints, run this source first."""
    source = SITECUSTOMIZE.format(in_daemon=in_daemon, in_endpoint=in_endpoint)
    (directory / "sitecustomize.py").write_text(source)
    monkeypatch.setenv("PYTHONPATH", str(directory), prepend=os.pathsep)
