"""Cuts a surface down to the names that the user docs show. Only those are promised."""

import re
from pathlib import Path
from typing import Any

USER_PAGES = ("README.md", "docs/*.md", "plugins/kvtierd-*/README.md", "proto/README.md", "examples/**/*.md")
FOR_DEVELOPERS = "architecture.md"


def read_user_docs(checkout: Path) -> str:
    pages = (page for pattern in USER_PAGES for page in checkout.glob(pattern))
    return "\n".join(page.read_text(encoding="utf-8") for page in pages if page.name != FOR_DEVELOPERS)


def keep_shown(surface: dict[str, Any], docs: str) -> dict[str, Any]:
    """The other parts stay whole: generated references list them, and the previous release's programs speak gRPC."""
    words = set(re.findall(r"\w+", docs))
    dotted_names = set(re.findall(r"\w+(?:[.:-]\w+)*", docs))

    def shown_fields(fields: dict[str, Any]) -> dict[str, Any]:
        return {
            path: types
            for path, types in fields.items()
            if path == "(whole)" or words.issuperset(re.findall(r"\w+", path))
        }

    reference_engine = surface["reference engine"]
    return surface | {
        "Python": {module: _shown_api(names, words) for module, names in surface["Python"].items()},
        "codes": _only(surface["codes"], dotted_names),
        "environment": [name for name in surface["environment"] if name in words],
        "kvtierctl --json": {verb: shown_fields(one) for verb, one in surface["kvtierctl --json"].items()},
        "reference engine": reference_engine | {"metrics": _only(reference_engine["metrics"], dotted_names)},
    }


def _shown_api(names: dict[str, Any], words: set[str]) -> dict[str, Any]:
    return {
        name: _shown_class(one, words) if "methods" in one else one
        for name, one in _only(names, words).items()
    }


def _shown_class(described: dict[str, Any], words: set[str]) -> dict[str, Any]:
    kept = {part: _only(members, words) for part, members in described.items()}
    hidden = [one for name, one in described["parameters"].items() if name not in words]
    if any(parameter.get("required") for parameter in hidden):  # the docs do not say how to make one
        del kept["parameters"]
    return kept


def _only(named: dict[str, Any], shown: set[str]) -> dict[str, Any]:
    return {name: one for name, one in named.items() if name in shown}
