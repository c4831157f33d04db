"""Describes the options that an installed engine accepts, and validates a command line against them."""

import difflib
import hashlib
import json
import re
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, NamedTuple

from pydantic import Field

from kvtierd.plan.record import Record

NO_OBJECT: Final = "None"  # vLLM's value for an option that takes a JSON object and is to have none
STORE_CONNECTORS: Final = frozenset(
    {"AscendStoreConnector", "MooncakeConnectorStoreV1", "MooncakeStoreConnectorV1"}
)
"""The names that vllm-ascend's pool connector has had in different releases."""
# vllm-ascend reads these among a connector's options, but not in the connectors' code, where a profile's keys are from.
_KEYS_OF_THE_WORKER: Final = frozenset({"ascend_local_comm_res_path", "dspark_aux_hidden_state_layer_ids"})


class EngineOption(Record):
    """One option of an engine.

    Attributes:
        names: All its names, with their dashes.
        accepts: Empty if it takes no value. Its items mean nothing.
        choices: The only values it takes, where it says so.
        count: How many values, as argparse has it ("+", "*", "?", "2"); "": one.
        default: Its default, if that is a scalar.
        removed: The error message with which the engine rejects it.
        deprecated: It goes away in a later version; "" or what to write instead.
    """

    names: tuple[str, ...]
    accepts: tuple[str, ...] = ()
    choices: tuple[str, ...] = ()
    count: str = ""
    default: bool | int | float | str | None = None
    removed: str = ""
    deprecated: str | None = None


class OptionKeys(Record):
    """The keys of a JSON option. ``strict``: unknown keys are fatal. ``refused``: rejected key -> error message."""

    keys: frozenset[str] = frozenset()
    refused: dict[str, str] = Field(default_factory=dict)
    strict: bool = False


class EngineProfile(Record):
    """The options of one engine version. Empty ``options`` means unknown.

    Attributes:
        package, version: Whose profile it is.
        place: The interpreter, or the image, that it is installed in.
        options: Every option of its command line.
        tables: Option, or ``option.key`` for an object within it, -> the keys that it takes.
        fingerprints: Each of ``ProfileSource.files`` -> its SHA-256, or "" if it is missing. They are always those of the
            installed engine, also in a recorded profile, and empty if it could not be asked.
        verdicts: Why the installed engine's parser rejects a value of the settings, or "" if it takes it. See ``verdict``.
        recorded: It came with the plugin, since the engine itself could not be asked.
        known: All versions that the plugin has profiles of, oldest first.
        problem: Why it could not be asked.
    """

    package: str = ""
    version: str = ""
    place: str = ""
    options: tuple[EngineOption, ...] = ()
    tables: dict[str, OptionKeys] = Field(default_factory=dict)
    fingerprints: dict[str, str] = Field(default_factory=dict)
    verdicts: dict[str, str] = Field(default_factory=dict)
    recorded: bool = False
    known: tuple[str, ...] = ()
    problem: str = ""

    def option(self, name: str) -> EngineOption | None:
        """Returns the option of this name, given with or without its leading dashes, or ``None``."""
        wanted = name if name.startswith("-") else f"--{name}"
        return next((o for o in self.options if wanted in o.names), None)

    def verdict(self, option: EngineOption, value: str) -> str | None:
        """Returns why the installed engine's parser rejects this value; "" if it takes it, ``None`` if that is unknown."""
        return self.verdicts.get(f"{option.names[0]} {digest_value(value)}")

    def meanings(self, written: str, names: Sequence[str]) -> list[str]:
        """Returns the ``names`` that ``written`` is, abbreviates or is an alias of. All are without leading dashes."""
        if written in names:
            return [written]
        option = self.option(written)
        if option is not None:
            return [name for name in names if f"--{name}" in option.names]
        return [name for name in names if name.startswith(written)]

    def has(self, name: str) -> bool | None:
        """Returns whether the engine takes this option; ``None`` is unknown."""
        option = self.option(name)
        return None if not self.options else option is not None and not option.removed

    def applies_to(self, version: str | None) -> bool:
        """Returns whether the profile was reported by the engine itself, or recorded for this minor version."""
        return not self.recorded or (version or "").split(".")[:2] == self.version.split(".")[:2]

    def has_key(self, table: str, key: str) -> bool | None:
        """Returns whether the engine knows this key of an option that holds JSON; ``None`` is unknown."""
        return None if table not in self.tables else key in self.tables[table].keys


class ProfileSource(Record):
    """How to query a driver's engine for its profile, and the fallback if that fails.

    Attributes:
        start: How its command line begins: ``("-m", "MODULE")``, or ``("PROGRAM", "SUBCOMMAND")`` with a program beside the
            interpreter. It must read its arguments with argparse.
        tables: Option, or ``option.key``, that holds JSON -> the files or directories of an installed package that read it,
            with blanks between. Their source is searched for keys, not run.
        files: Python files, as ``PACKAGE/FILE.py``, whose exact content matters to the driver.
        recorded: The profile to go by when the engine cannot be asked, from ``recorded_profile``.
    """

    start: tuple[str, ...] = ()
    tables: dict[str, str] = Field(default_factory=dict)
    # The dumped fields are hashed into the key of a cached profile.
    files: tuple[str, ...] = Field(default=(), exclude_if=lambda value: not value)
    recorded: EngineProfile = EngineProfile()


class ArgumentProblem(NamedTuple):
    """A problem in a command line. ``fatal``: the engine would exit because of it."""

    text: str
    hint: str = ""
    fatal: bool = True


def argument_problems(
    words: Sequence[str], profile: EngineProfile, *, is_known: Callable[[str], bool] = lambda _: True
) -> Iterator[ArgumentProblem]:
    """Yields the problems in ``words``, a command line from its first option on; none with an empty profile.

    An option's values are checked only if ``is_known`` accepts them all. Only the engine's own answer makes a problem
    fatal: a recording lacks what another build or a plugin of the engine adds.
    """
    for problem in _find_argument_problems(words, profile, is_known):
        yield problem._replace(fatal=False) if profile.recorded else problem


def _find_argument_problems(
    words: Sequence[str], profile: EngineProfile, is_known: Callable[[str], bool]
) -> Iterator[ArgumentProblem]:
    if not profile.options:
        return
    options_by_name = {name: option for option in profile.options for name in option.names}
    engine = f"{profile.package} {profile.version}".strip()
    for name, values in option_values(words, profile):
        option = options_by_name.get(name)
        if option is None:
            near = difflib.get_close_matches(name, options_by_name, n=1)
            yield ArgumentProblem(
                f"{engine} has no option {name}", f"did you mean {near[0]}?" if near else "remove it"
            )
        elif option.removed:
            yield ArgumentProblem(f"{engine} stops at {name}: {option.removed}")
        else:
            if option.deprecated is not None:
                instead = f"write {option.deprecated} instead" if option.deprecated else ""
                yield ArgumentProblem(f"{name} is deprecated in {engine}", instead, fatal=False)
            if all(map(is_known, values)):
                yield from _value_problems(name, option, values, profile)


def option_values(words: Sequence[str], profile: EngineProfile) -> Iterator[tuple[str, list[str]]]:
    """Yields each option of a command line as (name with its dashes, values).

    ``--a_b=1`` and an unambiguous abbreviation count as the option. ``--a.key 1`` and the words before the first option
    are skipped.
    """
    known = {name for option in profile.options for name in option.names}
    name = ""
    # The values of the option in name. While name is "", words are skipped up to the next option.
    values = list[str]()
    for word in words:
        if re.match(r"--[A-Za-z]", word) or word in known:
            if name:
                yield name, values
            written, equals, value = word.partition("=")
            whole = written.partition(".")[0].replace("_", "-") if written.startswith("--") else written
            completions = [n for n in known if n.startswith(whole)] if whole not in known else [whole]
            name = completions[0] if len(completions) == 1 else whole
            # The value of one key says nothing of the whole option.
            values = [value] if equals else []
            if "." in written:
                name = ""
        elif name:
            values.append(word)
    if name:
        yield name, values


def _value_problems(
    name: str, option: EngineOption, values: list[str], profile: EngineProfile
) -> Iterator[ArgumentProblem]:
    """Yields a problem for each missing, unexpected or invalid value of one option."""
    if not option.accepts:
        if values and not option.count:
            yield ArgumentProblem(f"{name} takes no value, and {values[0]!r} is one")
        return
    if not values and option.count not in {"*", "?"}:
        yield ArgumentProblem(f"{name} has no value")
    # Without a count the option takes one value; further words may be positional arguments.
    for value in values[: None if option.count else 1]:
        verdict = profile.verdict(option, value)
        # A parser compares with its choices after converting, so its verdict goes first.
        if verdict != "" and option.choices and value not in option.choices:
            near = difflib.get_close_matches(value, option.choices, n=1)
            hint = f"did you mean {near[0]!r}? " if near else ""
            yield ArgumentProblem(
                f"{name} does not take {value!r}", f"{hint}it takes {', '.join(option.choices)}"
            )
        elif verdict:
            yield ArgumentProblem(
                f"{profile.package} {profile.version} rejects the value of {name}: {verdict}",
                "the engine's --help shows what it takes",
            )
        else:
            yield from _json_key_problems(name.lstrip("-"), value, profile)


def digest_value(value: str) -> str:
    """Returns the hash by which a profile knows a value. It is the same however a JSON object or list is laid out."""
    parsed = _parse_json_or_none(value)
    text = json.dumps(parsed, sort_keys=True) if isinstance(parsed, dict | list) else value
    return hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()[:16]


def _parse_json_or_none(text: str) -> Any:
    try:
        return json.loads(text)
    except ValueError, RecursionError:
        return None


def _json_key_problems(table: str, value: str, profile: EngineProfile) -> Iterator[ArgumentProblem]:
    """Yields a problem for each refused or unknown key in an option's JSON and its known nested objects.

    An unknown key is fatal only in a ``strict`` table. A value that is not JSON yields nothing.
    """
    parsed = _parse_json_or_none(value)
    for place, keys in profile.tables.items():
        outer, _, inner = place.partition(".")
        if outer != table:
            continue
        for given in _find_json_objects(parsed, inner):
            for key in given:
                if key in keys.refused:
                    yield ArgumentProblem(
                        f"{table}: {profile.package} {profile.version} refuses {key}: {keys.refused[key]}"
                    )
                elif key not in keys.keys and not (inner and key in _KEYS_OF_THE_WORKER):
                    # The keys are all words found in the source, so something is always a little alike.
                    near = difflib.get_close_matches(key, keys.keys, n=1, cutoff=0.8)
                    hint = f"did you mean {near[0]}?" if near else "remove it"
                    yield ArgumentProblem(
                        f"{table}: {profile.package} {profile.version} knows no {key}",
                        hint,
                        fatal=keys.strict,
                    )


def _find_json_objects(value: Any, inner: str) -> Iterator[dict[str, Any]]:
    """Yields the object itself, or with ``inner`` every nested object under that key.

    The options of a connector other than the pool's are skipped: its code may be in any package.
    """
    if isinstance(value, dict):
        if not inner:
            yield value
            return
        is_other_connector = "kv_connector" in value and str(value["kv_connector"]) not in STORE_CONNECTORS
        if isinstance(value.get(inner), dict) and not is_other_connector:
            yield value[inner]
        for part in value.values():
            yield from _find_json_objects(part, inner)
    elif isinstance(value, list):
        for part in value:
            yield from _find_json_objects(part, inner)
