"""The reference engine, which requires the key of its ``config`` file for /v1. It runs in MemCache's interpreter."""

import sys
from pathlib import Path

from aiohttp import web
from kvtierd_refengine import server


def serve(config, argv):
    accepted = f"Bearer {Path(config).read_text().removeprefix('api-key:').strip()}"

    @web.middleware
    async def require_key(request, handler):
        if request.path.startswith("/v1") and request.headers.get("Authorization") != accepted:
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
