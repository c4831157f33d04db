"""Makes an engine compute a little: one token, or an embedding or a score if it generates no text.

The engine's own answers decide which, so a model that the planner could not look at is probed rightly too.
"""

import functools
import json
from collections.abc import Awaitable, Callable
from typing import Any, Final

from kvtierd.base.foreign import DeadlineCalls, describe_exception
from kvtierd.engines.client import EngineRefusedError, call_engine
from kvtierd.engines.ranks import RankAddress
from kvtierd.errors import UnitError
from kvtierd.plan.engine import EmbeddingApi, EngineDriver
from kvtierd.plan.model import HttpCall, UnitSpec

DRIVER_SECONDS: Final = 5.0
# The statuses with which engines say that their model has no such route.
_NO_SUCH_ROUTE: Final = frozenset({400, 404, 405, 501})

FindDriver = Callable[[str], EngineDriver | None]
_Send = Callable[[HttpCall], Awaitable[bytes]]


class EngineProbes:
    """Sends probes. An instance's route is looked for only once, since a wrong try counts as a failed request."""

    def __init__(self, find_driver: FindDriver) -> None:
        self._find_driver = find_driver
        self._calls = DeadlineCalls()
        self._routes: dict[
            str, tuple[str, HttpCall | None]
        ] = {}  # unit -> instance, and what ``send`` returns

    async def send(
        self,
        spec: UnitSpec,
        instance: str,
        *,
        timeout_seconds: float,
        rank: RankAddress | None = None,
    ) -> HttpCall | None:
        """Probes an engine that has ``talk.generation``. Returns its request for an embedding, or ``None`` if it generates.

        Raises:
            UnitError: As ``call_engine``, or ``engine.no-result`` if its driver finds no result in the answer.
        """
        assert spec.talk is not None
        generation = spec.talk.generation
        assert generation is not None

        async def send_with_api_key(call: HttpCall) -> bytes:
            keyed = call.model_copy(update={"bearer_file": generation.bearer_file})
            return await call_engine(spec, keyed, timeout_seconds=timeout_seconds, rank=rank)

        known_instance, embedding = self._routes.get(spec.id, (None, None))
        if known_instance == instance:
            await send_with_api_key(embedding or generation)
            return embedding
        try:
            embedding = await self._find_route(spec, generation, send_with_api_key)
        except UnitError:
            raise
        except Exception as error:  # the driver is plugin code
            raise UnitError(describe_exception(error), code="engine.no-result") from error
        self._routes[spec.id] = (instance, embedding)
        return embedding

    async def _find_route(self, spec: UnitSpec, generation: HttpCall, send: _Send) -> HttpCall | None:
        """Tries the engine's routes, and returns the embedding call that works; ``None`` if it generates text.

        Raises ``UnitError`` or ``ValueError`` if no route gives a result.
        """
        model = (generation.body or {}).get("model", "")
        api = await self._call_driver(spec, "embedding_api", model) or EmbeddingApi()
        generates = await _fetch_generates_flag(api, send)
        if generates is False:
            if embedding := await _find_working_call(api, send):
                return embedding
            paths = " or ".join(call.path for call in api.calls)
            raise ValueError(f"it says that it generates no text, but {paths} gives no result either")
        try:
            await self._call_driver(spec, "generated", await send(generation))
        except (EngineRefusedError, ValueError) as error:
            # Older vLLMs send "not supported" with status 200, which shows as an answer without a token.
            may_lack_route = isinstance(error, ValueError) or error.status in _NO_SUCH_ROUTE
            if may_lack_route and not generates and (embedding := await _find_working_call(api, send)):
                return embedding
            raise
        return None

    async def _call_driver(self, spec: UnitSpec, method: str, argument: object) -> Any:
        """Returns the result of a driver's method, called with a deadline; ``None`` if driver or method is missing."""
        function = getattr(self._find_driver(spec.plugin or ""), method, None)
        if function is None:
            return None
        return await self._calls.ask(
            f"{method}() for {spec.id}", functools.partial(function, argument), seconds=DRIVER_SECONDS
        )


async def _fetch_generates_flag(api: EmbeddingApi, send: _Send) -> bool | None:
    """Asks the engine's info routes whether the model generates text; ``None`` if no route says."""
    for path in api.info_paths:
        answer = await _fetch_json_object(HttpCall(method="GET", path=path), send)
        generates = answer.get(api.generates_field)
        if isinstance(generates, bool):
            return generates
    return None


async def _find_working_call(api: EmbeddingApi, send: _Send) -> HttpCall | None:
    """Sends the API's calls in turn, and returns the first that gives a result, or ``None``."""
    for call in api.calls:
        answer = await _fetch_json_object(call, send)
        if any(answer.get(name) not in (None, []) for name in api.result_fields):  # a score may be 0
            return call
    return None


async def _fetch_json_object(call: HttpCall, send: _Send) -> dict[str, Any]:
    """Sends a call and returns the parsed answer; empty if there is no such route, or the answer is no JSON object.

    Status 400 also counts as a missing route. Any other failure raises ``UnitError``.
    """
    try:
        answer = json.loads(await send(call))
    except EngineRefusedError as error:
        if error.status not in _NO_SUCH_ROUTE:
            raise
        return {}
    except ValueError, RecursionError:
        return {}
    return answer if isinstance(answer, dict) else {}
