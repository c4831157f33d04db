"""Changes a request so that it can neither find nor end anything of another team. Pure."""

import re
import secrets
from typing import Final

from pydantic_core import SchemaValidator, ValidationError, core_schema

from kvtierd.base.json_fields import MAX_SMALL_BYTES, Passes, Text
from kvtierd.gateway.relay.refusals import RefusalError
from kvtierd.gateway.relay.routes import (
    MEDIA_FIELDS,
    MESSAGES,
    RESPONSES,
    TOKENIZER_ROUTES,
    InferenceRequest,
    encode_changes,
)
from kvtierd.gateway.relay.teams import KeyHolder, derive

MAX_UUIDS: Final = 10_000
_UUID_NAME: Final = rb'"(?:u|\\u0075){2}(?:i|\\u0069)(?:d|\\u0064)"'  # JSON may escape any letter
# Up to the value's first character, if it is a text, and else with the whole number.
_UUID: Final = re.compile(rb'(?P<name>%b\s*+:\s*+)(?:"|(?P<number>-?\d[\d.eE+-]*+))' % _UUID_NAME)
# It searches with Rust's regex, which is four times as fast as ``re`` or ``bytes.find``.
_UUID_FINDER: Final = SchemaValidator(core_schema.str_schema(pattern=_UUID_NAME.decode()))
_MAX_FINDER_BYTES: Final = 4 * 1024**2  # on a match it copies the text, to up to four times its size
_ID_FIELDS: Final = ("rid", "session_id")
_RESPONSE_ID_FIELDS: Final = ("request_id", "previous_response_id")


def isolate(request: InferenceRequest, caller: KeyHolder) -> Passes[dict[str, Text | None]]:
    """Returns the fields that the engines get in place of the client's. Raises ``RefusalError``."""
    if not request.text:
        return {}
    changes = _scope_ids(request, caller.tag) if caller.tag else {}
    if caller.salt:
        if request.route not in TOKENIZER_ROUTES:
            changes |= encode_changes(cache_salt=_make_salt(request, caller.salt))
        if "mm_hashes" in request.fields:
            changes["mm_hashes"] = None  # SGLang 0.5 takes them for the pictures' identities
        changes |= yield from _scope_uuids(request, caller.salt)
    return changes


def scope_id(given: str, tag: str) -> str:
    """The tag comes first, since SGLang aborts every request whose id begins with that of an aborted one."""
    return _with_prefix(given, f"{tag}-") if tag else given


def _with_prefix(given: str, prefix: str) -> str:
    """An id that the team has got in an answer stays as it is."""
    return given if given.startswith(prefix) else prefix + given


def _make_salt(request: InferenceRequest, team_salt: str) -> str | list[str]:
    """A client's own salt still divides the team's cache. SGLang takes one for each prompt of a batch."""
    if "cache_salt" not in request.fields:
        return team_salt
    given = request.option("cache_salt")
    if given is None:
        raise _refuse_field("cache_salt")
    if isinstance(given, list):
        return [derive(team_salt, str(each)) for each in given]
    return derive(team_salt, str(given)) if given != "" else team_salt


def _scope_ids(request: InferenceRequest, tag: str) -> dict[str, Text | None]:
    prefixes = dict.fromkeys(_ID_FIELDS, f"{tag}-")
    ids: dict[str, object] = {}
    if request.route == RESPONSES:
        # A stored response has its request's id. So another team's is not found, like one that never was.
        prefixes |= dict.fromkeys(_RESPONSE_ID_FIELDS, f"resp_{tag}_")
        ids["request_id"] = prefixes["request_id"] + secrets.token_hex(16)
    for name in prefixes.keys() & request.fields.keys():
        given = request.option(name)
        if isinstance(given, str):
            ids[name] = _with_prefix(given, prefixes[name])
        elif isinstance(given, list) and all(isinstance(each, str) for each in given):
            ids[name] = [_with_prefix(each, prefixes[name]) for each in given]
        else:
            raise _refuse_field(name)
    return encode_changes(**ids)


def _scope_uuids(request: InferenceRequest, team_salt: str) -> Passes[dict[str, Text | None]]:
    """vLLM takes a part's ``uuid`` for its picture, whatever the salt is."""
    # Anthropic's API has none, but has the arguments of tools as objects, which must stay as they are.
    if request.route.startswith(MESSAGES) or _lacks_uuid(request.text):
        return {}

    def add_salt(match: re.Match[bytes]) -> bytes:
        rest = match["number"] + b'"' if match["number"] else b""
        return b'%b"%b-%b' % (match["name"], team_salt.encode(), rest)

    changes: dict[str, Text | None] = {}
    for name in MEDIA_FIELDS:
        if name in request.fields:
            yield
            if _UUID.search(request.fields[name]):
                changes[name], count = _UUID.subn(add_salt, request.fields[name], MAX_UUIDS + 1)
                if count > MAX_UUIDS:
                    raise RefusalError(400, "too_many_uuids", f"{name} has more than {MAX_UUIDS:,} of them")
    return changes


def _lacks_uuid(text: bytes) -> bool:
    """Returns true only if that is sure, which spares the search of each field."""
    if len(text) > _MAX_FINDER_BYTES:
        return False
    try:
        _UUID_FINDER.validate_python(text)
    except ValidationError as error:
        # A text that is not UTF-8 has not been searched, and an engine may still take it.
        return error.errors(include_input=False)[0]["type"] == "string_pattern_mismatch"
    return False


def _refuse_field(name: str) -> RefusalError:
    message = f"{name} must be a text or a list of texts, of at most {MAX_SMALL_BYTES:,} bytes"
    return RefusalError(400, "invalid_field", message)
