"""Reads the model of a multipart form, and keeps the fields of a handover out of it. No file is copied."""

import re
from collections.abc import Iterator
from email.message import Message
from email.parser import BytesHeaderParser
from email.utils import collapse_rfc2231_value
from typing import Final

from kvtierd.base.json_fields import MAX_SMALL_BYTES, Passes
from kvtierd.gateway.relay.refusals import RefusalError
from kvtierd.gateway.relay.routes import (
    HANDOVER_FIELDS,
    NESTED_OPTIONS,
    InferenceRequest,
    refuse_handover_fields,
    refuse_nested_handover,
)

MAX_PARTS: Final = 2000  # as for the engines
MAX_HEAD_BYTES: Final = 4096
# An engine decodes the fields in the form's charset, so another could hide a name from us.
_CHARSETS: Final = frozenset({"utf-8", "utf8", "us-ascii", "iso-8859-1"})
_OBJECT_START: Final = re.compile(rb"\s*\{")


def parse_form(route: str, content_type: str, body: bytes) -> Passes[InferenceRequest]:
    """Raises ``RefusalError`` for a form that must not pass, or of which that is not sure."""
    form = Message()
    form["Content-Type"] = content_type
    if form.get_content_charset("utf-8") not in _CHARSETS:
        raise _refuse("send its fields in UTF-8")
    boundary = form.get_boundary()
    if not boundary or content_type.lower().count("boundary=") > 1:
        raise _refuse("send it as multipart/form-data, with one boundary")
    model = ""
    for head, content in _split_parts(body, boundary.encode(errors="surrogateescape")):
        yield
        names = _list_names(head)
        refuse_handover_fields(name.partition("[")[0] for name in names)
        if any(name.startswith(NESTED_OPTIONS) for name in names):
            yield from _check_options(names, content)
        if names == {"model"} and len(content) <= MAX_SMALL_BYTES:
            model = bytes(content).decode(errors="replace")
    return InferenceRequest(route, body, model)


def _split_parts(body: bytes, boundary: bytes) -> Iterator[tuple[bytes, memoryview]]:
    """Yields the head and the content of each part."""
    delimiter = b"\r\n--" + boundary
    start = body.find(delimiter[2:]) - 2
    if start < -2:
        raise _refuse("it lacks its boundary")
    for _ in range(MAX_PARTS + 1):
        start += len(delimiter)
        end = body.find(delimiter, start)
        is_last = end < 0
        end = len(body) if is_last else end
        if not body.startswith(b"--", start):
            head_end = body.find(b"\r\n\r\n", start, min(end + 2, start + MAX_HEAD_BYTES))
            if head_end < 0:
                raise _refuse("a part has no head")
            yield body[start:head_end].lstrip(), memoryview(body)[head_end + 4 : end]
        if is_last:
            return
        start = end
    raise _refuse(f"it has more than {MAX_PARTS} parts")


def _list_names(head: bytes) -> set[str]:
    """Returns every name that a parser could take for the part's."""
    names = set()
    for disposition in BytesHeaderParser().parsebytes(head).get_all("Content-Disposition", ()):
        header = Message()
        header["Content-Disposition"] = str(disposition)
        for key, value in header.get_params([], "Content-Disposition"):
            if key.lower() == "name":
                names.add(collapse_rfc2231_value(value).replace("\\", ""))
    return names


def _check_options(names: set[str], content: memoryview) -> Passes[None]:
    """Engines take such a field as JSON, and clients also write ``vllm_xargs[NAME]``."""
    refuse_handover_fields(field for field in HANDOVER_FIELDS for name in names if field in name)
    if _OBJECT_START.match(content):
        try:
            yield from refuse_nested_handover(content)
        except ValueError as error:
            raise _refuse(f"its options are no JSON object: {error}") from None


def _refuse(why: str) -> RefusalError:
    return RefusalError(400, "invalid_form", f"the form cannot be read: {why}")
