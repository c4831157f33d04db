"""The name under which the support bundle parses settings."""

from __future__ import annotations

from typing import Any

from kvtierd.settings.syntax import SyntaxFault, parse_toml

__all__ = ["SettingsDraft", "SyntaxFault"]


class SettingsDraft(str):
    """The text of a settings file."""

    __slots__ = ()

    def parse(self) -> dict[str, Any] | SyntaxFault:
        return parse_toml(self)
