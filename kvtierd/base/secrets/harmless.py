"""Decides which of the values that an operator supplies freely are known to be harmless. All others are hidden. Pure.

A value is harmless by its form alone, such as a boolean or a small number, or by its form together with its name.
Names are compared as in ``kvtierd.base.secrets.rules``: ``HCCL_SOCKET_IFNAME`` is ``hccl-socket-ifname``.
"""

import contextlib
import ipaddress
import json
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

from kvtierd.base.secrets.files import MASK
from kvtierd.base.secrets.redact import redact
from kvtierd.base.secrets.rules import to_kebab_case

_UNIT: Final = r"(?i:[kmgt]i?b?|b|[mun]?s|min|[mhd%])"
_SMALL_NUMBER: Final = rf"-?\d{{1,5}}(?:\.\d{{1,6}})?(?:e-?\d\d?)?[ ]?{_UNIT}?"
_PATH: Final = r"/[\w./@-]*+"
_STANDARD_DIRECTORY: Final = (
    r"(?=/(?:bin|data|dev|etc|home|lib|mnt|models?|opt|proc|root|run|sbin|srv|sys|tmp|usr|var|workspace)"
    r"\d*(?:/|\Z))"
)
_ORIGIN: Final = r"(?:[a-z][a-z0-9]*://)?(?:[\w.*-]+|\[[\da-f:]+\])(?::\d{1,5})?/?"

_HARMLESS_FORM: Final = re.compile(
    rf"""
    | {_SMALL_NUMBER} | \d{{1,5}}(?:[-,:]\d{{1,5}})*+  # also cards, CPUs and ports: 0-23,96-119
    | (?i:true|false|yes|no|on|off|none|null|auto|all|default|enabled?|disabled?|host|unlimited
        |debug|info|warn|warning|error)
    | {_STANDARD_DIRECTORY}{_PATH}
    | \*\*\*
    """,
    re.VERBOSE,
)

# Pairs of the last words of names, and the form that their values must have.
_FORM_BY_NAME: Final = (
    (  # quantities
        r"""size | buffsize | bytes | len | length | tokens | seqs | blocks | count | num | timeout | interval | seconds
          | ms | us | seed | pythonhashseed | threshold | limit | memory | dram | capacity | theta | embeddings | l-[123]""",
        rf"-?\d{{1,15}}(?:\.\d+)?[ ]?{_UNIT}?",
    ),
    (  # choices among an engine's, CANN's or MemCache's own words, and names of models and images
        r"""backend | mode | dtype | format | policy | parser | method | algo | algorithm | level | layout | strategy
          | impl | convert | precision | scheme | schedule | target-modules | graph-backend-(?:decode|prefill)
          | quantization | runner | task | device | protocol | transport | connector | role | preset | plugins?
          | (?:rope|model|lru|load|cache|match|dispatch)-type | (?:worker|scheduler)-cls | architectures | custom-ops
          | middleware | model | model-name | tokenizer | revision | version | image | chat-template | generation-config
          | ifname | nic | alloc-conf | omp-(?:proc-bind|places) | threads-bind | cpu-affinity-conf | log-output-target
          | ^(?:lang|lc-all|tz|pythonmalloc)
          | ^(?:ulimit|cap-add|cap-drop|security-opt|network|net|pid|ipc|runtime|group-add)""",
        r"[\w/][\w./:;,=+-]{0,200}",
    ),
    (  # files, search paths and mounts
        r"""paths? | pythonpath | dir | tmpdir | directory | folder | home | root | cache | file | keyfile
          | certfile | config | ld-preload | python | prefix | mounts | volume | devices | tmpfs | ^v""",
        rf"(?:{_PATH}|\$\{{?[A-Z_]+\}}?(?:{_PATH})?)(?::(?:{_PATH}|\$\{{?[A-Z_]+\}}?|r[owm]{{1,2}}))*+",
    ),
    (  # addresses without a user, path or query
        r"proxy | urls? | endpoints? | media-domains",
        rf"(?=.*[.:]|localhost){_ORIGIN}(?:,[ ]?{_ORIGIN})*+",
    ),
    (r"log-for-endpoints", rf"{_PATH}(?:,{_PATH})*+"),  # vLLM's routes
    (r"host | addr | address", rf"(?=.*[.:]|localhost){_ORIGIN}"),
)
_NAMED_FORMS: Final = [
    (re.compile(rf"(?:^|-)(?:{names})$", re.VERBOSE), re.compile(form)) for names, form in _FORM_BY_NAME
]

# Words of one case with a few digits, as people make names. A generated key seldom has that form.
_NAME_PART: Final = r"(?:[A-Z]?[a-z]{1,20}+|[A-Z]{1,20}+)(?:\d{1,3}+[a-zA-Z]{0,6}+)?|\d{1,3}+"
_NAME: Final = re.compile(rf"[-_.]*(?:{_NAME_PART})(?:[-_. ]+(?:{_NAME_PART})){{0,15}}")
_VARIABLE_OPTIONS: Final = frozenset({"-e", "--env"})
_SUBCOMMANDS: Final = frozenset({"serve", "run", "exec"})
_MAX_DEPTH: Final = 20


def is_harmless(name: str, value: object) -> bool:
    """Returns whether a single value may be shown. ``name`` is its key, variable or option; "" if it has none."""
    if value is None or isinstance(value, bool):
        return True
    text = str(value)
    if redact({name: text}) != {name: text}:
        return False
    if _HARMLESS_FORM.fullmatch(text) or _is_ip_address(text):
        return True
    words = to_kebab_case(name[-100:])
    return any(names.search(words) and form.fullmatch(text) for names, form in _NAMED_FORMS)


def is_plain_name(name: str) -> bool:
    """Returns whether an unknown name may be shown: it reads as words, and not as a key pasted in a name's place."""
    return _NAME.fullmatch(name) is not None


def hidden_values(name: str, value: object, depth: int = 0) -> Iterator[str]:
    """Yields the texts in a value that are not known to be harmless.

    A table's entries are judged by their own names, also if the table is written as JSON in a text.
    """
    table = _parse_json_table(value) if depth < _MAX_DEPTH else None
    if table is not None:
        value = table
    if depth >= _MAX_DEPTH:
        yield str(value)
    elif isinstance(value, Mapping):
        is_secret_table = not is_harmless(name, 1)
        for key, inner in value.items():
            yield from hidden_values(name if is_secret_table else str(key), inner, depth + 1)
    elif isinstance(value, list | tuple):
        for item in value:
            yield from hidden_values(name, item, depth + 1)
    elif not is_harmless(name, value):
        yield str(value)


def hidden_arguments(words: Iterable[str]) -> Iterator[str]:
    """Yields the values in a command line that are not known to be harmless."""
    for _, name, value in _split_arguments(words):
        yield from hidden_values(name, value)


def mask_value(name: str, value: Any, mask: str = MASK) -> Any:
    """Returns a copy of a value with ``mask`` for each part that is not known to be harmless."""
    if isinstance(value, Mapping) and is_harmless(name, 1):
        return {key: mask_value(str(key), inner, mask) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return [mask_value(name, item, mask) for item in value]
    return mask if any(hidden_values(name, value)) else value


def mask_arguments(words: Iterable[str], mask: str = MASK) -> list[str]:
    """Returns a command line with ``mask`` for each value that is not known to be harmless."""
    return [head + mask_value(name, value, mask) for head, name, value in _split_arguments(words)]


def _split_arguments(words: Iterable[str]) -> Iterator[tuple[str, str, str]]:
    """Yields for each word the names with which it begins, the name that its value is judged by, and that value."""
    option = ""
    for word in words:
        before_equals, _, after_equals = word.partition("=")
        if _is_option(before_equals):
            option = before_equals
            value = after_equals
        elif word in _SUBCOMMANDS:
            value = ""
        else:
            value = word
        name, value = _resolve_variable(option, value)
        yield word.removesuffix(value), name, value


def _is_option(word: str) -> bool:
    return word == "--" or (word.startswith("-") and is_plain_name(word))


def _resolve_variable(option: str, value: str) -> tuple[str, str]:
    """Returns the variable and its value if the option sets one, as ``-e NAME=VALUE`` does; else both unchanged."""
    variable, _, assigned = value.partition("=")
    if option in _VARIABLE_OPTIONS and is_plain_name(variable):
        return variable, assigned
    return option, value


def _parse_json_table(value: object) -> object:
    """Returns the table or list that a text holds as JSON; ``None`` for any other value."""
    if isinstance(value, str) and value.lstrip().startswith(("{", "[")):
        with contextlib.suppress(ValueError, RecursionError):
            return json.loads(value)
    return None


def _is_ip_address(text: str) -> bool:
    try:
        ipaddress.ip_network(text, strict=False)
    except ValueError:
        return False
    return "%" not in text  # the zone of an IPv6 address is any text
