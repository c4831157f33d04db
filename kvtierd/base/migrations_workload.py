"""Converts the results that earlier releases of ``kvtierctl bench`` have stored to today's shape. Pure."""

from __future__ import annotations

TYPE_CHECKING = False
if TYPE_CHECKING:
    from kvtierd.base.state_file import Content


def migrate_bench_result(result: Content) -> Content:
    """Marks a run on the reference engine as emulated. Up to 0.3.0 no run said so, and up to 0.6.0 none by ``--url``."""
    source = (result.get("tiers") or {}).get("source", "")
    if result.get("emulated") is None and source.endswith("read as refengine"):
        return result | {"emulated": True}
    return result
