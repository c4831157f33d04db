"""An operator's middleware for vLLM. It takes the key from a header of its own, and lists the application's routes."""

from starlette.responses import JSONResponse


def list_paths(routes):
    for route in routes:
        if included := getattr(route, "original_router", None):
            yield from list_paths(included.routes)
        else:
            yield route.path


class OwnMiddleware:
    def __init__(self, app):
        self._app = app

    async def __call__(self, scope, receive, send):
        if scope.get("path") == "/own/routes":
            await JSONResponse(sorted(set(list_paths(scope["app"].routes))))(scope, receive, send)
            return
        if key := dict(scope.get("headers", ())).get(b"x-own-key"):
            scope["headers"] = [*scope["headers"], (b"authorization", b"Bearer " + key)]
        await self._app(scope, receive, send)
