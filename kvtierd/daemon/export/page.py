"""The status page: one HTML document with its style and its script inside, and a policy that allows nothing else.

Everything the script shows goes in as text (``textContent``), never as HTML: reasons and events contain engine output.
"""

from __future__ import annotations

import base64
import hashlib
import importlib.resources
from typing import NamedTuple


class StatusPage(NamedTuple):
    """The document, and the ``Content-Security-Policy`` that fits it."""

    body: bytes
    policy: str


def load_page() -> StatusPage:
    """Builds the status page and its security policy from the package's files. The exporter calls it once."""
    files = importlib.resources.files("kvtierd.daemon.export") / "status_page"
    style = (files / "status.css").read_text(encoding="utf-8")
    script = (files / "status.js").read_text(encoding="utf-8")
    html = (files / "status.html").read_text(encoding="utf-8")
    policy = "; ".join(
        (
            "default-src 'none'",
            f"script-src {_csp_hash(script)}",
            f"style-src {_csp_hash(style)}",
            "connect-src 'self'",
            "img-src data:",
            "base-uri 'none'",
            "form-action 'none'",
            "frame-ancestors 'none'",
        )
    )
    return StatusPage(html.replace("%STYLE%", style).replace("%SCRIPT%", script).encode(), policy)


def _csp_hash(text: str) -> str:
    """Returns the quoted SHA-256 source by which a Content-Security-Policy allows this inline text."""
    return f"'sha256-{base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()}'"
