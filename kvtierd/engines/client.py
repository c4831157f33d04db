"""Sends the HTTP calls of an engine's plan, with limits on time and size, and errors that name the engine."""

from kvtierd.base.http import HttpError, http_request
from kvtierd.base.secrets.files import MASK, read_secret
from kvtierd.engines.ranks import RankAddress
from kvtierd.errors import UnitError
from kvtierd.plan.model import EngineTalk, HttpCall, UnitSpec

MAX_ANSWER_BYTES = 1024 * 1024


class EngineRefusedError(UnitError):
    """The engine answered with a status that does not mean success; ``why`` is the beginning of its answer."""

    code = "engine.refused"

    def __init__(self, message: str, *, status: int, why: str = "", hint: str = "") -> None:
        super().__init__(message, why=why, hint=hint)
        self.status = status


async def call_engine(
    spec: UnitSpec, call: HttpCall, *, timeout_seconds: float, rank: RankAddress | None = None
) -> bytes:
    """Sends an HTTP call to the engine, or to one ``rank`` of it, and returns the body of the answer.

    Raises:
        UnitError: ``engine.no-http`` when it serves none, ``engine.no-answer``, ``engine.no-key`` when the call needs a
            key and its file cannot be used, or EngineRefusedError (``engine.refused``) with its status.
    """
    talk = spec.talk or EngineTalk()
    if talk.base_url is None:
        raise UnitError(f"{spec.id} serves no HTTP", code="engine.no-http")
    base_url = talk.base_url
    if rank is not None and rank.name in talk.rank_urls:
        base_url = talk.rank_urls[rank.name]
        rank = None  # that server has no other
    key = None if call.bearer_file is None else _read_api_key(spec, call.bearer_file)
    try:
        answer = await http_request(
            base_url + call.path,
            timeout_seconds=timeout_seconds,
            max_body_bytes=MAX_ANSWER_BYTES,
            method=call.method,
            json_body={**call.body, **rank.fields} if rank and call.body else call.body,
            bearer=key,
            headers=rank.headers if rank else None,
        )
    except HttpError as error:
        raise UnitError(f"{spec.id}: {error.message}", why=error.why, code="engine.no-answer") from error
    if answer.status not in call.ok:
        body = answer.body if key is None else answer.body.replace(key.encode(), MASK.encode())
        raise EngineRefusedError(
            f"{spec.id} answered {call.method} {call.path} with {answer.status}",
            status=answer.status,
            why=body[:200].decode(errors="replace"),
            hint=f"the key in {call.bearer_file} is not the one it was started with: restart it"
            if key is not None and answer.status in {401, 403}
            else "",
        )
    return answer.body


def _read_api_key(spec: UnitSpec, path: str) -> str:
    """Returns the API key in the file. Raises ``UnitError`` if the file cannot be used."""
    try:
        return read_secret(path)
    except (OSError, ValueError) as error:
        why = error.strerror if isinstance(error, OSError) else str(error)
        raise UnitError(
            f"{spec.id} needs a key that cannot be read from {path}",
            why=why or "",
            hint="kvtierctl reload writes a new one; then restart the engine",
            code="engine.no-key",
        ) from None
