"""Reference engines that ignore a failed load, and log it as vllm-ascend 0.13 does."""

from pathlib import Path

from tests.support.demo_node import units
from tests.support.real_tier import install_plugin

MODULE = """
from kvtierd_refengine.plugin import RefengineDriver
from kvtierd_vllm.load_lines import read_failed_load

from kvtierd.hookspecs import hookimpl


class Careless(RefengineDriver):
    name = "careless"

    def launch(self, context):
        return super().launch(context).model_copy(update={"on_failed_load": "ignores"})

    def read_line(self, line):
        return read_failed_load(line)

    def flush(self, context, tiers):
        if "NO_FLUSH" in context.env:
            raise ValueError("it has no flush")
        return super().flush(context, tiers)


class Untagged(Careless):
    name = "untagged"
    logs_client_text = True


@hookimpl
def kvtierd_engine_drivers():
    return [Careless(), Untagged()]
"""
CARELESS = {"engine": {"ref": {"plugin": "careless", "model": "refengine", "args": {"preset": "tiny"}}}}


def install_careless_plugin(directory, monkeypatch):
    install_plugin(directory, "careless", MODULE)
    monkeypatch.setenv("PYTHONPATH", str(directory))


def log_failed_load(node):
    with Path(f"/proc/{units(node)['engine-ref'].pid}/fd/1").open("a") as output:
        output.write("ERROR 01-02 03:04:05 [memcache_backend.py:82] Failed to get key ['k'],res:[-1]\n")
