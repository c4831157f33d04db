"""The reference engine with vLLM's ``api-key``: one key or a list in its ``config`` file, required for /v1.

As a module it is the plugin, and as a program the engine.
"""

import sys
from pathlib import Path

from kvtierd_refengine import plugin, server

from kvtierd import plugin_api
from kvtierd.plan.engines.config_file import parse_option_file


class KeyedDriver(plugin.RefengineDriver):
    name = "keyed"

    def profile(self, _version):
        return plugin_api.ProfileSource()  # the reference engine's options lack --config

    def launch(self, context):
        args = dict(context.args)
        config = args.pop("config")
        launch = super().launch(context.model_copy(update={"args": args}))
        argv = (launch.argv[0], __file__, "--config", config, *launch.argv[3:])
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


def serve(config, argv):
    from aiohttp import web

    keys = parse_option_file(Path(config).read_text())["api-key"]
    accepted = {f"Bearer {key}" for key in ([keys] if isinstance(keys, str) else keys)}

    @web.middleware
    async def require_key(request, handler):
        if request.path.startswith("/v1") and request.headers.get("Authorization") not in accepted:
            return web.json_response({"error": "Unauthorized"}, status=401)
        return await handler(request)

    make_runner = web.AppRunner

    def make_keyed_runner(app, **options):
        app.middlewares.insert(0, require_key)
        return make_runner(app, **options)

    web.AppRunner = make_keyed_runner
    server.exit_now(server.main(argv))


if __name__ == "__main__":
    serve(sys.argv[2], sys.argv[3:])
