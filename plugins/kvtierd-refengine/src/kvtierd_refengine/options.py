"""The engine's options: one table for the command line, for ``[[engine]] args`` and for their checks.

Importing this module imports neither numpy nor aiohttp: the daemon does it, and the server does it before it sets the
number of BLAS threads.
"""

from __future__ import annotations

import argparse
import dataclasses
import re
from collections.abc import Callable, Sequence
from typing import Any, Final

from kvtierd.quantities import MIB, parse_duration, parse_size
from kvtierd_refengine import NOTICE, __version__

Parser = Callable[[object], Any]

DEFAULT_MAX_NUM_SEQS = 4
_NAMESPACE: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
FATAL_PREFIX: Final = "refengine: fatal:"
"""The prefix of a fatal error message; a restart will not help."""


def _make_integer_parser(lowest: int, highest: int) -> Parser:
    """Returns a parser for an integer or its text within these inclusive bounds; all else raises ``ValueError``."""

    def parse(value: object) -> int:
        if isinstance(value, str):
            try:
                value = int(value)
            except ValueError:
                raise ValueError(f"expected a whole number, got {value!r}") from None
        if isinstance(value, bool) or not isinstance(value, int):
            raise ValueError(f"expected a whole number, got {value!r}")
        if not lowest <= value <= highest:
            raise ValueError(f"expected {lowest} to {highest}, got {value}")
        return value

    return parse


def _make_size_parser(lowest: int, highest: int) -> Parser:
    """Returns a parser that gives a size in bytes, and raises ``ValueError`` outside these inclusive bounds."""

    def parse(value: object) -> int:
        size_bytes = parse_size(value)
        if not lowest <= size_bytes <= highest:
            raise ValueError(f"expected {lowest} to {highest} bytes, got {size_bytes}")
        return size_bytes

    return parse


def _make_duration_parser(lowest: float, highest: float) -> Parser:
    """Returns a parser that gives a duration in seconds, and raises ``ValueError`` outside these inclusive bounds."""

    def parse(value: object) -> float:
        seconds = parse_duration(value)
        if not lowest <= seconds <= highest:
            raise ValueError(f"expected {lowest:g} s to {highest:g} s, got {seconds:g} s")
        return seconds

    return parse


def _make_choice_parser(*choices: str) -> Parser:
    """Returns a parser that raises ``ValueError`` for anything but these choices."""

    def parse(value: object) -> str:
        if value not in choices:
            raise ValueError(f"expected one of {', '.join(choices)}, got {value!r}")
        return str(value)

    return parse


def _parse_on_off(value: object) -> bool:
    """Converts "on", "off" or a boolean to a boolean. Raises ``ValueError`` for anything else."""
    if isinstance(value, bool):
        return value
    if isinstance(value, str) and value in {"on", "off"}:
        return value == "on"
    raise ValueError(f'expected "on" or "off", got {value!r}')


def _parse_text(value: object) -> str:
    """Returns the value if it is printable text and not blank. Raises ``ValueError`` otherwise."""
    if not isinstance(value, str) or not value.strip() or not value.isprintable():
        raise ValueError(f"expected a non-empty text, got {value!r}")
    return value


def _parse_namespace(value: object) -> str:
    """Returns the value if it is a valid namespace. Raises ``ValueError`` otherwise.

    The namespace is part of every key, so it may not contain the keys' separator.
    """
    if not isinstance(value, str) or not _NAMESPACE.fullmatch(value):
        raise ValueError(f"expected up to 64 letters, digits, dots, dashes, underscores, got {value!r}")
    return value


@dataclasses.dataclass(frozen=True, slots=True)
class Option:
    """One option: ``name`` as on the command line without dashes, ``default`` as an operator would write it."""

    name: str
    parse: Parser
    default: str
    help: str
    managed: bool = False  # set by kvtierd: refused in [[engine]] args

    @property
    def field(self) -> str:
        """The option's name with underscores, as in ``EngineOptions``."""
        return self.name.replace("-", "_")


OPTIONS: Final[tuple[Option, ...]] = (
    Option("host", _parse_text, "127.0.0.1", "address to listen on", managed=True),
    Option("port", _make_integer_parser(1, 65535), "8100", "port to listen on", managed=True),
    Option("served-model-name", _parse_text, "refengine", "name in /v1/models and in requests", managed=True),
    Option(
        "model",
        _parse_text,
        "none",
        "directory whose model.safetensors replaces seeded weights",
        managed=True,
    ),
    Option("weights-id", _parse_text, "none", "stands for those weights in the pool's keys", managed=True),
    Option(
        "preset", _make_choice_parser("base", "tiny"), "base", "size of the model: base, or tiny for tests"
    ),
    Option(
        "seed", _make_integer_parser(0, 2**32 - 1), "0", "seed of the weights: another seed is another model"
    ),
    Option("block-size", _make_integer_parser(8, 512), "64", "tokens in a KV block"),
    Option(
        "max-model-len", _make_integer_parser(16, 65536), "4096", "most tokens of prompt and answer together"
    ),
    Option(
        "max-num-seqs",
        _make_integer_parser(1, 64),
        str(DEFAULT_MAX_NUM_SEQS),
        "requests computed in turns; further ones wait",
    ),
    Option(
        "max-queue", _make_integer_parser(1, 10_000), "64", "requests that may wait; further ones get 429"
    ),
    Option(
        "max-body", _make_size_parser(1024, 64 * MIB), "1MiB", "largest request body; larger ones get 413"
    ),
    Option("l1", _make_size_parser(64 * 1024, 2**40), "64MiB", "size of the L1 block cache"),
    Option("prefix-cache", _parse_on_off, "on", "off: no prompt is looked up in L1; for comparisons"),
    Option("threads", _make_integer_parser(1, 256), "1", "threads for matrix products (OpenBLAS, OpenMP)"),
    Option("l3", _parse_on_off, "off", "on: use the MemCache pool of MMC_LOCAL_CONFIG_PATH as L3"),
    Option("l3-switch", _parse_on_off, "off", "on: PUT and DELETE /l3 take L3 on and off", managed=True),
    Option("l3-namespace", _parse_namespace, "refengine", "first part of every key in the pool"),
    Option(
        "l3-call-limit",
        _make_duration_parser(0.01, 60),
        "1s",
        "how long a MemCache call may hold up a request",
    ),
    Option(
        "l3-cooldown", _make_duration_parser(0.01, 600), "5s", "how long L3 is skipped after a failed call"
    ),
    Option(
        "l3-init-deadline",
        _make_duration_parser(0.1, 600),
        "10s",
        "serve without L3 when joining takes longer",
    ),
    Option(
        "l3-save-queue", _make_integer_parser(1, 100_000), "128", "blocks that may wait to be saved to L3"
    ),
    Option(
        "stats-interval", _make_duration_parser(0.1, 3600), "10s", "how often the hit-rate line is logged"
    ),
    Option("drain", _make_duration_parser(0, 600), "10s", "how long SIGTERM waits for running requests"),
)


@dataclasses.dataclass(frozen=True, slots=True)
class EngineOptions:
    """All options, parsed: sizes in bytes, durations in seconds."""

    host: str
    port: int
    served_model_name: str
    model: str
    weights_id: str
    preset: str
    seed: int
    block_size: int
    max_model_len: int
    max_num_seqs: int
    max_queue: int
    max_body: int
    l1: int
    prefix_cache: bool
    threads: int
    l3: bool
    l3_switch: bool
    l3_namespace: str
    l3_call_limit: float
    l3_cooldown: float
    l3_init_deadline: float
    l3_save_queue: int
    stats_interval: float
    drain: float


def parse_command_line(argv: Sequence[str]) -> EngineOptions:
    """Returns the options on a command line. Exits with status 2 and a message if they are wrong."""
    parser = argparse.ArgumentParser(
        prog="python -m kvtierd_refengine.server",
        description=NOTICE,
        epilog='Sizes are written "64MiB", durations "500ms" or "10s".',
        allow_abbrev=False,
    )
    parser.add_argument("--version", action="version", version=f"kvtierd-refengine {__version__}")
    for option in OPTIONS:
        parser.add_argument(
            f"--{option.name}",
            dest=option.field,
            type=_wrap_for_argparse(option.parse),
            default=option.default,
            metavar=option.name.rpartition("-")[2].upper(),
            help=f"{option.help} (default: {option.default})",
        )
    return EngineOptions(**vars(parser.parse_args(argv)))


def _wrap_for_argparse(parse: Parser) -> Parser:
    """Returns a parser that raises ``ArgumentTypeError`` in place of ``ValueError``."""

    def convert(value: object) -> Any:
        try:
            return parse(value)
        except ValueError as error:
            raise argparse.ArgumentTypeError(str(error)) from None

    return convert
