"""The driver under test, the situations it is tested in, and the assertions of the conformance checks."""

import dataclasses
import functools
import re
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from kvtierd.plan.engine import EngineContext, EngineDriver, EngineLaunch, PrefillEngine
from kvtierd.testing.contexts import engine_context, small_inventory
from kvtierd.testing.guard import TookTooLongError, timed

CALL_SECONDS = 1.0  # what the daemon allows a driver


class NonconformityError(AssertionError):
    """A driver does not do what the plugin API asks; the message says what was expected."""


@dataclasses.dataclass(frozen=True)
class Subject:
    """A driver to check.

    Args:
        driver: The driver.
        metrics: Recorded scrapes of its engine. Those of vLLM and SGLang are known already.
        lines: Recorded lines of its engine's output, likewise.
        args: The ``[engine.args]`` that the engine needs; every context has them.
    """

    driver: EngineDriver
    metrics: tuple[str, ...] = ()
    lines: tuple[str, ...] = ()
    args: Mapping[str, Any] = dataclasses.field(default_factory=dict, hash=False)


@dataclasses.dataclass(frozen=True)
class ConformanceRule:
    """One rule. ``run`` raises :class:`NonconformityError`."""

    name: str
    run: Callable[[Subject], None]


def expect(holds: object, message: str) -> None:
    """Raises ``NonconformityError`` with the message unless ``holds`` is true."""
    if not holds:
        raise NonconformityError(message)


def ask[ResultT](what: str, call: Callable[[], ResultT], *, seconds: float = CALL_SECONDS) -> ResultT:
    """Returns the result of a call to the driver. Raises ``NonconformityError`` on an exception or a timeout.

    ``seconds`` is processor time; the wall-clock limit is ten times that.
    """
    try:
        return timed(call, seconds)
    except TookTooLongError as error:
        raise NonconformityError(f"{what}: {error}") from None
    except Exception as error:
        raise NonconformityError(f"{what} raised {type(error).__name__}: {error}") from error


def ask_or_refusal[ResultT](
    what: str, call: Callable[[], ResultT], *, seconds: float = CALL_SECONDS
) -> ResultT | None:
    """Returns the result of a call to the driver, or ``None`` for a ``ValueError``, such as pydantic's.

    Raises ``NonconformityError`` on any other exception or a timeout. ``seconds`` is processor time, as in ``ask``.
    """
    try:
        return timed(call, seconds)
    except ValueError:
        return None
    except TookTooLongError as error:
        raise NonconformityError(f"{what}: {error}") from None
    except Exception as error:
        raise NonconformityError(
            f"{what} raised {type(error).__name__}: {error}; only ValueError may come out of it"
        ) from error


def same_type(what: str, answer: object, expected: type) -> None:
    """Raises ``NonconformityError`` unless ``answer`` is an instance of ``expected``."""
    expect(isinstance(answer, expected), f"{what} returned {type(answer).__name__}, not {expected.__name__}")


def known_versions(driver: EngineDriver) -> tuple[str, ...]:
    """Returns versions that ``driver.versions`` admits, taken from its own bounds; empty when it admits any."""
    from packaging.specifiers import SpecifierSet

    if not driver.versions:
        return ()
    allowed = SpecifierSet(driver.versions)
    versions = []
    for text in sorted(re.findall(r"\d+(?:\.\d+)*", driver.versions)):
        versions += [v for v in (text, f"{text}.1") if allowed.contains(v, prereleases=True)]
    return tuple(dict.fromkeys(versions))


def situations(subject: Subject) -> Iterator[tuple[str, EngineContext]]:
    """Yields (name, context) for every situation in which the planner may ask for a launch."""
    versions = known_versions(subject.driver)
    context_with = functools.partial(
        engine_context, version=versions[-1] if versions else None, args=dict(subject.args)
    )
    yield "version unknown", context_with(version=None)
    for version in versions:
        yield f"version {version}", context_with(version=version)
    yield "a version from the future", context_with(version="9999.0")
    yield "a version that is no version", context_with(version="0+local.build-7")
    emulated = {"series": "emulated", "devices": (), "inventory": small_inventory(npus=0)}
    yield "emulated, no device", context_with(pool_placement="standalone", **emulated)
    for series in ("300I-A2", "A3", "A5"):
        yield f"series {series}", context_with(series=series, pool_placement="standalone")
    yield "one device", context_with(devices=(1,))
    yield "prefill", context_with(role="prefill", l2_bytes=8 * 1024**3)
    yield "decode", context_with(role="decode", first_prefill=PrefillEngine(name="prefill", node="node-a"))
    yield "in a container", context_with(runner="docker")
    yield "IPv6", context_with(host="::1")
    yield "every address", context_with(host="0.0.0.0")
    yield "nameless model", context_with(model="")
    pair = {"nodes": ("node-a", "node-b"), "addresses": {"node-a": "192.0.2.10", "node-b": "192.0.2.11"}}
    yield "head of two hosts", context_with(**pair)
    yield "follower of two hosts", context_with(node="node-b", node_index=1, **pair)


def launches(subject: Subject) -> Iterator[tuple[str, EngineContext, EngineLaunch]]:
    """Calls the driver's ``launch`` in every situation, and yields (situation, context, launch).

    Refused launches are included. An exception, a timeout or a wrong type raises ``NonconformityError``.
    """
    for name, context in situations(subject):
        launch = ask(f"launch() with {name}", functools.partial(subject.driver.launch, context))
        same_type(f"launch() with {name}", launch, EngineLaunch)
        yield name, context, launch


def accepted(subject: Subject) -> EngineContext:
    """Returns the first context that the driver launches without a refusal.

    Raises ``NonconformityError`` if there is none.
    """
    refusals = []
    for name, context, launch in launches(subject):
        if not launch.refusals:
            return context
        refusals.append(f"{name}: {launch.refusals[0].message}")
    raise NonconformityError(
        "launch() refuses every situation:\n  "
        + "\n  ".join(refusals)
        + "\nif the engine needs args, give them with --kvtierd-plugin-args FILE"
    )
