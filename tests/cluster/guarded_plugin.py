"""Reference engines that get the pool only through a guard, which a test can make report what it likes."""

import json
from pathlib import Path

from tests.support.real_tier import install_plugin

MODULE = '''
from pathlib import Path

from kvtierd_refengine.plugin import RefengineDriver

from kvtierd.hookspecs import hookimpl
from kvtierd.plugin_api import EnginePatch, FileSpec

GUARD = """
import json, os, pathlib, sys
if "KVTIERD_POOL_ARGS" in os.environ:
    sys.argv += json.loads(os.environ["KVTIERD_POOL_ARGS"])
    (pathlib.Path(__file__).parents[1] / "report.json").write_text('{"in_effect": true}')
"""


class Guarded(RefengineDriver):
    name = "guarded"

    def launch(self, context):
        launch = super().launch(context)
        return launch.model_copy(update={
            "argv": tuple(word.replace("kvtierd_refengine.server", "guarded_engine") for word in launch.argv),
            "env": launch.env | {"PYTHONPATH": f"{context.patch_directory}:{Path(__file__).parent}"},
            "files": (FileSpec(path=f"{context.patch_directory}/the_guard.py", content=GUARD),),
            "patches": (EnginePatch(name="guard", marker_name="report.json", harm="harm", guards_pool=True),),
        })


@hookimpl
def kvtierd_engine_drivers():
    return [Guarded()]
'''
ENGINE = """
import contextlib, runpy

with contextlib.suppress(ImportError):
    import the_guard
runpy.run_module("kvtierd_refengine.server", run_name="__main__")
"""
GUARDED = {"engine": {"ref": {"plugin": "guarded", "model": "refengine", "args": {"preset": "tiny"}}}}


def install_guarded_plugin(directory, monkeypatch):
    install_plugin(directory, "guarded", MODULE)
    (directory / "guarded_engine.py").write_text(ENGINE)
    monkeypatch.setenv("PYTHONPATH", str(directory))


def work_directory(node):
    (directory,) = (path for path in Path(node.directory).rglob("engines/ref") if path.is_dir())
    return directory


def write_report(node, **fields):
    (work_directory(node) / "report.json").write_text(json.dumps({"in_effect": True} | fields))
