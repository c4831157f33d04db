"""A plugin for the reference engine with vLLM's ``api-key`` in its ``config`` file. ``keyed_server.py`` is the engine."""

from pathlib import Path

from kvtierd_refengine import plugin

from kvtierd import plugin_api

SERVER = Path(__file__).resolve().with_name("keyed_server.py")


class KeyedDriver(plugin.RefengineDriver):
    name = "keyed"

    def profile(self, _version):
        return plugin_api.ProfileSource()  # the reference engine's options lack --config

    def launch(self, context):
        args = dict(context.args)
        config = args.pop("config")
        launch = super().launch(context.model_copy(update={"args": args}))
        argv = (launch.argv[0], str(SERVER), "--config", config, *launch.argv[3:])
        return launch.model_copy(update={"argv": argv})


@plugin_api.hookimpl
def kvtierd_engine_drivers():
    return [KeyedDriver()]


def install(directory):
    """Makes this plugin known to the processes that have ``directory`` in their PYTHONPATH."""
    (metadata := directory / "keyed-1.dist-info").mkdir()
    (metadata / "METADATA").write_text("Name: keyed\nVersion: 1\n")
    (metadata / "entry_points.txt").write_text("[kvtierd.plugins]\nkeyed = keyed_engine\n")
    (directory / "keyed_engine.py").symlink_to(__file__)
