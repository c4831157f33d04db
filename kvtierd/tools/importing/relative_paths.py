"""Makes the relative paths in an imported engine's options absolute, since kvtierd starts it in another directory."""

import json
import posixpath
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

from kvtierd.plan.engines.option_paths import is_input_option
from kvtierd.tools.importing.found_engine import FoundEngine

ABSOLUTE_PATH_REASON: Final = "kvtierd starts the engine in another directory, so the path is absolute"
# PATH, NAME=PATH or @PATH. A URL, a pattern and the text of a template do not match.
_RELATIVE: Final = re.compile(r"(?P<front>[\w./-]+=|@)?(?P<path>[\w.][\w./+ -]*)")
_RELATIVE_ENTRY: Final = re.compile(r"(^|:)\.\.?(/|:|$)")  # ./cache, or the dot in .:/opt/lib
_FILE_NAME: Final = re.compile(r".+\.(jinja2?|j2|jsonl?|ya?ml|toml|txt|py|pem|crt|key|pt|gguf)")
# vLLM also looks for these among its own files.
_BUILT_IN_TEMPLATE: Final = re.compile(r"template_\w+\.jinja")
# The ends of the names of options and JSON keys, by what their values are.
_NEVER_A_PATH: Final = re.compile(r"(name|root[-_]path|patterns?|prefix(es)?|revision|password)$")
_ALWAYS_A_PATH: Final = re.compile(
    r"([-_](dir|folder|file|parser-plugin|media-paths?)|keyfile|certfile|certs)$"
)
_PATH_OR_NAME: Final = re.compile(
    r"(model|tokenizer|paths?|template|lora-modules|generation-config|token-map)$"
)
# A path is there if it is a file, or the directory of a model, an adapter or a tokenizer.
_PROBE_SUFFIXES: Final = (
    "",
    "/config.json",
    "/adapter_config.json",
    "/tokenizer_config.json",
    "/generation_config.json",
)


class RelativePathResolver:
    """Makes one engine's relative paths absolute.

    ``is_file`` checks a path as the engine would see it. Each assumption is appended to ``remarks``.
    """

    def __init__(self, engine: FoundEngine, is_file: Callable[[str], bool], remarks: list[str]) -> None:
        self._engine = engine
        self._is_file = is_file
        self._remarks = remarks

    def require_absolute(self, what: str, path: str) -> str:
        """Returns the absolute path. Raises ``ValueError``, naming ``what``, if its directory is not known."""
        absolute = self._make_absolute(path)
        if absolute is None:
            raise ValueError(
                f"{what} {path} is relative to a directory that is not known; write its absolute path"
            )
        return absolute

    def resolve_model(self, model: str) -> str:
        """Returns the model with a relative path made absolute; a name on a hub is returned unchanged.

        Raises ``ValueError`` if the model would be lost because its directory is unknown.
        """
        if model.startswith("."):
            return self.require_absolute("the model", model)
        return self._resolve_text("model", model)

    def resolve_value(self, name: str, value: Any) -> Any:
        """Returns the value of an option or JSON key with absolute paths, also within lists, dicts and JSON text.

        Whether a text is a path is guessed from its form and from ``name``. Raises ``ValueError`` for an input that
        would be lost.
        """
        if isinstance(value, dict):
            return {key: self.resolve_value(f"{name}.{key}", item) for key, item in value.items()}
        if isinstance(value, list):
            return [self.resolve_value(name, item) for item in value]
        if not isinstance(value, str):
            return value
        if not value.lstrip().startswith(("{", "[")):
            return self._resolve_text(name, value)
        try:
            parsed = json.loads(value)
        except ValueError:
            return value
        changed = self.resolve_value(name, parsed)
        return value if changed == parsed else json.dumps(changed)

    def remark_on_variables(self, env: Mapping[str, str]) -> None:
        """Adds a remark for each variable that seems to have a relative path.

        Variables stay as they are, since nothing tells which of them contain paths.
        """
        for name, value in env.items():
            if _RELATIVE_ENTRY.search(value):
                self._remarks.append(
                    f"{name} has a relative path, but the engine gets another directory; write it in full"
                )

    def _resolve_text(self, name: str, text: str) -> str:
        """Returns an option's text with a relative ``PATH``, ``NAME=PATH`` or ``@PATH`` made absolute.

        If the directory is unknown, raises ``ValueError`` for an input of an engine on the host, and otherwise adds a
        remark and returns the text unchanged.
        """
        match = _RELATIVE.fullmatch(text)
        if match is None or not self._classify_as_path(name, match["path"]):
            return text
        path = match["path"]
        # SGLang names an adapter without a name by its path, and clients ask for it so.
        front = match["front"] or (f"{path}=" if name == "lora-paths" else "")
        # The plan keeps an image's working directory for an engine that reads from it.
        if is_input_option(name) and self._engine.container is None:
            return front + self.require_absolute(f"--{name}", path)
        if absolute := self._make_absolute(path):
            return front + absolute
        self._remarks.append(
            f"--{name} {path} stays relative, since the old directory is not known; write its absolute path"
        )
        return text

    def _classify_as_path(self, name: str, value: str) -> bool:
        """Returns whether an option's value is a path; adds a remark if ``a/b`` is taken for a name on a hub."""
        if _NEVER_A_PATH.search(name) or value == "None":
            return False
        if value.startswith(("./", "../")):
            return True
        if _FILE_NAME.fullmatch(value) and not _BUILT_IN_TEMPLATE.fullmatch(value):
            return True
        if _ALWAYS_A_PATH.search(name):
            return True
        if not _PATH_OR_NAME.search(name):
            return False
        is_no_hub_name = value.count("/") > 1 or value.endswith("/") or value.startswith(".")
        if is_no_hub_name or not is_input_option(name) or self._is_in_base_directory(value):
            return True
        if "/" in value:
            self._remarks.append(f"{value} is taken for a name on a hub; if it is a path, write it in full")
        return False

    def _make_absolute(self, path: str) -> str | None:
        """Returns the absolute path; ``None`` if its directory is not known.

        If the engine's directory is unknown and the path exists beside the script, takes that and adds a remark.
        """
        if path.startswith("/"):
            return path
        if not self._engine.directory.startswith("/"):
            if not self._is_in_base_directory(path):
                return None
            self._remarks.append(
                f"{path} is taken from {self._base_directory()}, the directory of the script"
            )
        return posixpath.normpath(posixpath.join(self._base_directory(), path))

    def _is_in_base_directory(self, path: str) -> bool:
        """Returns whether the relative path is a file, or the directory of a model, adapter or tokenizer."""
        directory = self._base_directory()
        return bool(directory) and any(self._is_file(f"{directory}/{path}{sign}") for sign in _PROBE_SUFFIXES)

    def _base_directory(self) -> str:
        """Returns the engine's directory, else that of its script on this host, else ""."""
        engine = self._engine
        if engine.directory.startswith("/"):
            return engine.directory
        if engine.directory or engine.container or engine.pid:
            return ""
        script, _, _line = engine.where.rpartition(":")
        return str(Path(script).absolute().parent)
