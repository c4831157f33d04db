"""Parses the command lines of vLLM and SGLang.

vLLM takes ``--a-b c``, ``--a_b=c``, ``--a.key value`` and a few short names; SGLang the first two. If an option is repeated,
the last value wins, as in argparse.
"""

import dataclasses
import json
import re
from collections.abc import Mapping, Sequence
from typing import Any, Final

from kvtierd.command_lines.docker import DockerLine
from kvtierd.plan.engine_profile import NO_OBJECT, STORE_CONNECTORS
from kvtierd.plan.model_cache import ModelCache

KV_TRANSFER_OPTION: Final = "kv-transfer-config"

# The same as the programs vllm and sglang.
_CLI_MODULES: Final = (
    "vllm.entrypoints.cli.main",
    "sglang.cli.main",
)
_SERVER_MODULE: Final = re.compile(r"vllm\.entrypoints\.[\w.]*_server[\w.]*|sglang\.launch_server\w*")
_LONG_NAME_BY_SHORT: Final = {
    "tp": "tensor-parallel-size",
    "pp": "pipeline-parallel-size",
    "dp": "data-parallel-size",
}
_SGLANG_NAMES: Final = {"tp-size": "tensor-parallel-size", "pp-size": "pipeline-parallel-size",
                        "dp-size": "data-parallel-size", "enable-hicache": "enable-hierarchical-cache"}  # fmt: skip


@dataclasses.dataclass(frozen=True, slots=True)
class EngineLine:
    """The parsed command line of one engine.

    Attributes:
        who: For messages: "engine qwen3", "the command line", "vllm (pid 12)".
        kind: "vllm" or "sglang".
        model: What it serves, "" when it is not said.
        flags: Options under their long names with dashes; a bare one is ``""``.
        env: Variables given with it.
        python: The interpreter that runs it, where the line shows it.
        versions: Distribution -> version, as far as known.
        memcache: MemCache's version in that interpreter.
        source: "plan", "given" or "running".
        words: Its options as they were given.
        container: The container it runs in, "" for the host: unix sockets are not shared between them.
        docker: The ``docker run`` in front of a command given to doctor.
        hybrid_by_config: Whether the model's config.json has several kinds of KV; ``None`` if it does not tell.
        cache_by_config: The same in detail. Read ``model_cache``.
    """

    who: str
    kind: str
    model: str
    flags: Mapping[str, str]
    env: Mapping[str, str]
    python: str | None
    source: str
    versions: Mapping[str, str] = dataclasses.field(default_factory=dict)
    memcache: str | None = None
    words: tuple[str, ...] = ()
    container: str = ""
    docker: DockerLine | None = None
    hybrid_by_config: bool | None = None
    cache_by_config: ModelCache | None = None

    def number(self, name: str, default: int) -> int:
        """Returns an option as a whole number; ``default`` if it is absent or no number (which the engine refuses)."""
        text = self.flags.get(name, "")
        return int(text) if re.fullmatch(r"[0-9]{1,9}", text) else default

    @property
    def port(self) -> int:
        """The port of the engine's HTTP API."""
        return self.number("port", 8000 if self.kind == "vllm" else 30000)

    @property
    def model_cache(self) -> ModelCache:
        """What the model's layers cache: by its config.json, or else by its name."""
        return self.cache_by_config or ModelCache.from_name(self.model)

    @property
    def hybrid(self) -> bool:
        """Whether the model has several kinds of KV: by its config.json, else by its name."""
        if self.hybrid_by_config is not None:
            return self.hybrid_by_config
        return bool(self.model_cache.is_hybrid)

    @property
    def transfer(self) -> Mapping[str, Any] | None:
        """vLLM's parsed ``--kv-transfer-config``, with each ``--kv-transfer-config.KEY`` applied; ``None`` if absent.

        Raises ``ValueError`` if it is no JSON object.
        """
        text = self.flags.get(KV_TRANSFER_OPTION, NO_OBJECT)
        parts = {
            k.partition(".")[2]: v for k, v in self.flags.items() if k.startswith(f"{KV_TRANSFER_OPTION}.")
        }
        if text == NO_OBJECT and not parts:
            return None
        value = {} if text == NO_OBJECT else json.loads(text)
        if not isinstance(value, dict):
            raise ValueError("it is not a JSON object")
        for path, part in parts.items():
            *outer, key = path.split(".")
            table = value
            for name in outer:
                table = table.setdefault(name, {})
                if not isinstance(table, dict):
                    raise ValueError(f"its {name} is not a JSON object")
            if part in {"true", "false"}:
                table[key] = part == "true"
            else:
                table[key] = int(part) if part.isdecimal() else part
        return value

    @property
    def connectors(self) -> tuple[Mapping[str, Any], ...]:
        """The KV connectors: the outermost, then a MultiConnector's inner ones; empty if absent or unreadable."""
        try:
            outer = self.transfer
        except ValueError:
            return ()
        if outer is None:
            return ()
        inner = _connector_extra_config(outer).get("connectors")
        return (outer, *(c for c in inner if isinstance(c, dict))) if isinstance(inner, list) else (outer,)

    @property
    def stores(self) -> list[Mapping[str, Any]]:
        """vllm-ascend's pool connectors among ``connectors``, whatever their back end."""
        return [
            connector for connector in self.connectors if connector.get("kv_connector") in STORE_CONNECTORS
        ]

    @property
    def store(self) -> Mapping[str, Any] | None:
        """The ``kv_connector_extra_config`` of the connector to MemCache's pool; ``None`` without that connector."""
        return next(
            (
                _connector_extra_config(store)
                for store in self.stores
                if _connector_extra_config(store).get("backend") == "memcache"
            ),
            None,
        )

    @property
    def has_other_store(self) -> bool:
        """Whether vllm-ascend's pool connector is there with another back end than MemCache."""
        return self.store is None and bool(self.stores)

    @property
    def transfers_kv(self) -> bool:
        """Whether an option tells the engine to exchange KV with a pool or another engine."""
        names = (KV_TRANSFER_OPTION, "hicache-storage-backend", "disaggregation-mode")
        return any(flag.startswith(names) for flag in self.flags)

    @property
    def uses_memcache(self) -> bool:
        """Whether the engine's L3 is MemCache."""
        if self.kind == "sglang":
            return self.flags.get("hicache-storage-backend", "") in {"npu_memcache", "ascend_memcache"}
        return self.store is not None or any("Kvtierd" in str(c.get("kv_connector")) for c in self.connectors)


def read_line(argv: Sequence[str], who: str, source: str, env: Mapping[str, str] = {}) -> EngineLine | None:
    """Parses the vLLM or SGLang command in ``argv``; returns ``None`` if there is none.

    Whatever stands in front (env, docker run) is skipped, except that its ``NAME=VALUE`` words join ``env``.
    """
    words = list(argv)
    for index, word in enumerate(words):
        program = word.rsplit("/", 1)[-1]
        following = words[index + 1 : index + 2]
        if program in {"vllm", "sglang"} and following == ["serve"]:
            directory, slash, _ = word.rpartition("/")
            python = f"{directory}/python3" if slash else None
            if index and re.fullmatch(r"python[\d.]*", words[index - 1].rsplit("/", 1)[-1]):
                python = words[index - 1]
            return _build_engine_line(
                program, words[index + 2 :], who, source, _collect_env(words[:index], env), python
            )
        module = following[0] if word == "-m" and following else ""
        has_subcommand = module in _CLI_MODULES and words[index + 2 : index + 3] == ["serve"]
        if has_subcommand or _SERVER_MODULE.fullmatch(module):
            kind = module.partition(".")[0]
            first_option = index + (3 if has_subcommand else 2)
            before = words[:index]
            return _build_engine_line(
                kind, words[first_option:], who, source, _collect_env(before, env), _find_interpreter(before)
            )
    return None


def with_option_words(line: EngineLine, words: Sequence[str]) -> EngineLine:
    """Returns a copy of the line whose options are parsed from ``words`` alone. A model that the line has stays."""
    flags, _ = _parse_flags(words, line.kind)
    model = line.model or flags.get("model") or flags.get("model-path", "")
    return dataclasses.replace(line, model=model, flags=flags, words=tuple(words))


def _find_interpreter(before: Sequence[str]) -> str | None:
    """Returns the program in the words before ``-m``, past Python's own options; ``None`` if there is none.

    kvtierd's units have ``-c PROGRAM`` there.
    """
    for index in reversed(range(len(before))):
        is_value = index > 0 and before[index - 1] in {"-c", "-W", "-X"}
        if not is_value and not before[index].startswith("-"):
            return before[index]
    return None


def version_of(text: str | None) -> tuple[int, ...] | None:
    """Parses a version: ``"0.18.0rc1"`` -> ``(0, 18, 0)``. Returns ``None`` if it is unknown."""
    match = re.match(r"\d+(?:\.\d+)*", text or "")
    return tuple(int(part) for part in match[0].split(".")[:3]) if match else None


def _build_engine_line(
    kind: str, words: Sequence[str], who: str, source: str, env: Mapping[str, str], python: str | None
) -> EngineLine:
    flags, plain = _parse_flags(words, kind)
    model = flags.get("model") or flags.get("model-path") or (plain[0] if plain else "")
    return EngineLine(who, kind, model, flags, env, python, source, words=tuple(words))


def _parse_flags(words: Sequence[str], kind: str) -> tuple[dict[str, str], list[str]]:
    """Returns the options' values by canonical name ("" for a switch), and the positional words.

    Every option without ``=``, even a switch, takes one following plain word as its value. The last of a repeated
    option wins. Short options other than ``-tp``, ``-pp`` and ``-dp`` count as plain words.
    """
    flags: dict[str, str] = {}
    plain: list[str] = []
    name = None  # the option that waits for its value
    for word in words:
        short = re.fullmatch(r"-(tp|pp|dp)(?:=?(\d+))?", word)
        if short:
            name = _LONG_NAME_BY_SHORT[short[1]]
            flags[name] = short[2] or ""
            if short[2]:
                name = None
        elif word.startswith("--"):
            written, equals, value = word[2:].partition("=")
            name = _canonical_option_name(written, kind)
            flags[name] = value
            if equals:
                name = None
        elif name is not None:
            flags[name] = f"{flags[name]} {word}" if flags[name] else word
            # None of the checked options takes several values, so the next plain word is positional.
            name = None
        else:
            plain.append(word)
    return flags, plain


def _canonical_option_name(written: str, kind: str) -> str:
    """Returns the name in lower case with dashes, and with SGLang's aliases resolved. A ``.suffix`` is kept."""
    name, dot, rest = written.partition(".")
    name = name.replace("_", "-").lower()
    if kind == "sglang":
        # SGLang also takes the short names with two dashes, as in --tp 8.
        name = _SGLANG_NAMES.get(name, _LONG_NAME_BY_SHORT.get(name, name))
    return name + dot + rest


def _collect_env(words: Sequence[str], given: Mapping[str, str]) -> dict[str, str]:
    """Returns a copy of ``given`` updated with the NAME=VALUE words, docker's ``-e`` and ``--env`` included.

    Only names in upper case count.
    """
    env = dict(given)
    for word in words:
        match = re.fullmatch(r"(?:--env=|-e)?([A-Z_][A-Z0-9_]*)=(.*)", word, flags=re.DOTALL)
        if match:
            env[match[1]] = match[2]
    return env


def _connector_extra_config(connector: Mapping[str, Any]) -> Mapping[str, Any]:
    extra = connector.get("kv_connector_extra_config")
    return extra if isinstance(extra, dict) else {}
