"""Converts the stored files of engines to today's shape, and leaves content of that shape as it is. Pure."""

from __future__ import annotations

TYPE_CHECKING = False
if TYPE_CHECKING:
    from kvtierd.base.state_file import Content


def migrate_engine_parts(content: Content) -> Content:
    """Converts ``engine-parts.json`` to version 2: 0.3.0 stored no weights, and before 0.5.0 every run had served."""
    defaults = {"has_served": True, "weights": ""}
    return content | {"parts": {unit: defaults | fields for unit, fields in content["parts"].items()}}


def migrate_identities(content: Content) -> Content:
    """Converts ``identities.json`` to version 2: drops the ids of version 1, and names the version in 0.3.0's keys."""
    started = {}
    for unit, (digest, identity) in content.get("started", {}).items():
        kept = {name: value for name, value in identity.items() if name not in {"weights", "shared"}}
        started[unit] = [digest, {"version": 1} | kept]
    return content | {"started": started}
