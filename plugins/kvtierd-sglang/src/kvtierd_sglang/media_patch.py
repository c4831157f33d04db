"""An SGLang plugin that refuses requests whose media name a file of the host. SGLang 1.0 does that by itself.

This file is copied into the engine's work directory and runs in the engine's Python, so it imports nothing of kvtierd.
``kvtierd_sglang.media_access`` decides when.
"""

from __future__ import annotations

import functools
import importlib
import re
from typing import Any

# SGLang checks a URL's domain. Base64 has no dot, and only that of a JPEG begins like an absolute path.
_NO_FILE = re.compile(r"data:|https?://|(?:/9j/|(?!/))[A-Za-z0-9+/=\s]{64,}\Z")


def register() -> None:
    requests = importlib.import_module("sglang.srt.managers.io_struct")
    for kind in (requests.GenerateReqInput, requests.EmbeddingReqInput):
        kind.normalize_batch_and_arguments = _with_check(kind.normalize_batch_and_arguments)


def _with_check(normalize: Any) -> Any:
    """The requests of all routes pass that method before their media are loaded."""

    @functools.wraps(normalize)
    def check_and_normalize(request: Any) -> Any:
        refuse_files([request.image_data, request.video_data, request.audio_data])
        return normalize(request)

    return check_and_normalize


def refuse_files(media: object) -> None:
    """Raises ``ValueError``, which SGLang answers with 400."""
    if isinstance(media, str):
        if not _NO_FILE.match(media):
            raise ValueError("Local media access is disabled when allowed_media_domains is configured")
    elif isinstance(media, list | tuple):
        for each in media:
            refuse_files(each)
    elif isinstance(media, dict):
        refuse_files(media.get("url"))
    elif hasattr(media, "url"):
        refuse_files(media.url)
