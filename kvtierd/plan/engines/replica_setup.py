"""Reduces an engine's settings to what all replicas of its model should have in common."""

import json
import re
from collections.abc import Mapping

from kvtierd.base.secrets.harmless import mask_value
from kvtierd.base.secrets.redact import redact
from kvtierd.plan.engines.identity import short_hash
from kvtierd.plan.model import EngineSetup
from kvtierd.settings import EngineSettings

DIGEST_CHARS = 12
HIDDEN_VALUE = "hidden"  # in place of the digest of a value that may be a secret
# Besides ``args`` and ``env``. The other keys say where the engine runs, or how kvtierd watches it.
_COMPARED_KEYS = {"plugin", "runner", "python", "cann_home", "l2", "l3_switch"}
# The last words of the names that say where an engine runs: ports, addresses, cards, CPUs, and its own number.
_PLACEMENT = re.compile(
    r"""(^|[-.])(
        ports? | port-range | host | hostname | ips? | addr | address | urls? | endpoints? | uds | socket | ifname
        | devices | device-ids? | ib-device | gpu-id | gpu-id-step | numa-node | bind-nodes | bind-cpus | threads-bind
        | (?<!lora-)rank | rank-local | engine-id | worker-id | instance-id
    )$""",
    re.VERBOSE,
)
_IPV4_ADDRESS = re.compile(r"\b\d{1,3}(\.\d{1,3}){3}(:\d+)?\b")


def engine_setup(engine: EngineSettings, served_name: str) -> EngineSetup:
    """Returns the settings by which replicas are compared: options are hashed, without secrets and placement.

    ``served_name`` is "" if the engine's driver does not tell it.
    """
    args = redact(_without_placement(engine.args))
    env = redact(_without_placement(engine.env))
    values = engine.model_dump(include=_COMPARED_KEYS, exclude_defaults=True)
    options = {name: short_hash(value)[:DIGEST_CHARS] for name, value in values.items()}
    for name, value in args.items():
        option = _normalize_option_name(name)
        options[f"args.{option}"] = _digest_if_harmless(f"--{option}", value)
    options |= {f"env.{name}": _digest_if_harmless(name, value) for name, value in env.items()}
    return EngineSetup(
        model=redact(served_name or engine.model or engine.plugin),
        role=engine.role,
        weights=redact(engine.weights_id or engine.model),
        image=engine.image or "",
        options=options,
    )


def _digest_if_harmless(name: str, value: object) -> str:
    """Returns the digest of a value that could also be shown in clear, else ``HIDDEN_VALUE``.

    A digest leaves the host and confirms guesses, and no list of names knows every secret.
    """
    is_harmless = mask_value(name, value) == value
    return short_hash(value)[:DIGEST_CHARS] if is_harmless else HIDDEN_VALUE


def _normalize_option_name(name: str) -> str:
    """Returns the name without leading dashes, and with hyphens for underscores."""
    return name.lstrip("-").replace("_", "-")


def _without_placement(table: Mapping[str, object]) -> dict[str, object]:
    """Returns the table with normalised values, and without the entries that say where an engine runs."""
    return {
        name: _normalize_value(value)
        for name, value in table.items()
        if not _PLACEMENT.search(_normalize_option_name(name).lower())
    }


def _normalize_value(value: object) -> object:
    """Returns one form for a number and its text, or a table and its JSON. IPv4 addresses are masked.

    Tables lose the entries that say where an engine runs.
    """
    if isinstance(value, Mapping):
        return _without_placement(value)
    if isinstance(value, list | tuple):
        return [_normalize_value(item) for item in value]
    text = str(value)
    if text.lstrip().startswith("{"):
        try:
            return _without_placement(json.loads(text))
        except ValueError, RecursionError:
            return text  # a template, for one
    return _IPV4_ADDRESS.sub("<address>", text)
