"""Queries installed engines for their options (see ``ask_engine``) and caches the result per installation."""

import asyncio
import dataclasses
import hashlib
import json
import os
from importlib import resources
from pathlib import Path
from typing import Any

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.state_formats import ENGINE_PROFILES
from kvtierd.base.tasks import suppress_and_log
from kvtierd.errors import KvtierError
from kvtierd.host.ask_engine import MARK
from kvtierd.host.software.environments import Run, describe_query_failure, load_cached_answers
from kvtierd.host.software.option_values import OptionValue
from kvtierd.plan.engine_profile import EngineProfile, ProfileSource
from kvtierd.plan.runner.homes import IGNORE_WORKING_DIRECTORY

QUERY_TIMEOUT_SECONDS = 120.0  # an engine imports thousands of files, perhaps for the first time
ASK_AGAIN_SECONDS = 600.0  # after a failed query
MAX_CACHED = 16
MAX_CACHED_VALUES = 2000  # of one installation


@dataclasses.dataclass(frozen=True, slots=True)
class Installation:
    """An installed engine whose options can be queried.

    Attributes:
        package, version: The distribution and its version.
        python: The interpreter that has it; in an image, the one there.
        source: How it is asked.
        run: Runs a command as the engine's unit is started.
        image, image_id: The image that it is in, "" for this host.
        unreachable: Its image cannot be run now, so only an earlier answer can be had.
        overlays: Its mounts and PYTHONPATH, which can put other code in place of the installed one.
        user: Who runs the interpreter of this host, and so can shape the answer; "" for ourselves.
        values: What its parser is to judge. ``run`` must have them in the variable that ``ask_engine`` reads.
    """

    package: str
    version: str
    python: str
    source: ProfileSource
    run: Run
    image: str = ""
    image_id: str = ""
    unreachable: bool = False
    overlays: tuple[str, ...] = ()
    user: str = ""
    values: tuple[OptionValue, ...] = ()

    @property
    def value_ids(self) -> set[str]:
        """The values as a cached answer lists them under ``asked``."""
        return {f"{value.name} {value.digest}" for value in self.values}


async def ask_engines(
    installations: list[Installation],
    cache: Path,
    *,
    seconds: float = QUERY_TIMEOUT_SECONDS,
    failed: dict[str, tuple[float, dict[str, Any]]] | None = None,
) -> tuple[EngineProfile, ...]:
    """Returns each installation's profile from ``cache``, or runs the engine to ask and caches the answer.

    An engine is asked again for values that it has not seen. A failed query, or an image that is unreachable for one,
    gives a profile with a ``problem``, and with whatever is cached.

    A frequent caller passes the same ``failed`` each time, so that failed queries are not retried at once.
    """
    failed = {} if failed is None else failed
    file, cached = load_cached_answers(cache, ENGINE_PROFILES)
    keys = [await asyncio.to_thread(_cache_key, installation) for installation in installations]
    for key, installation in zip(keys, installations, strict=True):
        if (
            key in cached
            and not installation.image
            and await asyncio.to_thread(_has_edited_files, cached[key])
        ):
            del cached[key]
    now = monotonic_seconds()
    # failed maps a key to (monotonic time, answer), and |= below updates the caller's dictionary in place. uncached has
    # the answers that are not in the file: recent failures, and then those of this call.
    uncached = {key: answer for key, (at, answer) in failed.items() if now - at < ASK_AGAIN_SECONDS}
    to_ask = {
        key: installation
        for key, installation in zip(keys, installations, strict=True)
        if not _is_complete(cached.get(key), installation)
        and key not in uncached
        and not installation.unreachable
    }
    answers = await asyncio.gather(
        *(_query_profile(installation, seconds) for installation in to_ask.values())
    )
    uncached |= dict(zip(to_ask, answers, strict=True))
    failed |= {key: (monotonic_seconds(), uncached[key]) for key in to_ask if "problem" in uncached[key]}
    new = {
        key: _with_earlier_verdicts(answer, cached.get(key, {}))
        for key, answer in uncached.items()
        if "problem" not in answer
    }
    if new:
        latest = [*((key, answer) for key, answer in cached.items() if key not in new), *new.items()]
        with suppress_and_log("caching the engines' options", KvtierError):  # they are asked again next time
            await asyncio.to_thread(file.write, dict(latest[-MAX_CACHED:]))
    return tuple(
        _build_profile(installation, new.get(key) or cached.get(key), uncached.get(key))
        for key, installation in zip(keys, installations, strict=True)
    )


def _is_complete(answer: dict[str, Any] | None, installation: Installation) -> bool:
    """Returns whether there is an answer, and the engine has seen all of the installation's values for it."""
    return answer is not None and installation.value_ids <= set(answer.get("asked", ()))


def _with_earlier_verdicts(answer: dict[str, Any], earlier: dict[str, Any]) -> dict[str, Any]:
    """Returns the answer with the verdicts of an earlier one too, so that a rollback need not wait for the engine."""
    asked = {*earlier.get("asked", ()), *answer["asked"]}
    if len(asked) > MAX_CACHED_VALUES:
        return answer
    return answer | {
        "asked": sorted(asked),
        "verdicts": earlier.get("verdicts", {}) | answer.get("verdicts", {}),
    }


def _build_profile(
    installation: Installation, good: dict[str, Any] | None, failed: dict[str, Any] | None
) -> EngineProfile:
    """Returns the profile of the last good answer, with the problem of the failed one if the good one lacks something."""
    failed = failed or {"problem": "its image cannot be run"}
    answer = dict(good or failed)
    if not _is_complete(good, installation):
        answer["problem"] = failed["problem"]
    digests = {value.digest for value in installation.values}
    verdicts = {key: why for key, why in answer.get("verdicts", {}).items() if key.split()[-1] in digests}
    place = installation.image or installation.python
    origin = {"package": installation.package, "version": installation.version, "place": place}
    return EngineProfile.from_stored(answer | origin | {"verdicts": verdicts})


def _has_edited_files(answer: dict[str, Any]) -> bool:
    """Returns whether a fingerprinted file has changed since the answer, as it can in an editable installation."""
    for file, modified_ns in answer.get("modified_ns", {}).items():
        # The service may not see the files of the engine's user. Then only the cache key tells of a change.
        with suppress_and_log("looking at an engine's file", OSError):
            if Path(file).stat().st_mtime_ns != modified_ns:
                return True
    return False


def _cache_key(installation: Installation) -> str:
    """Returns a hash of the installation that changes with the image, and whenever pip changes a host's packages."""
    # PREFIX/bin/python gives PREFIX. Links are not resolved, since that would lead out of a virtual environment.
    place = Path(installation.python).parent.parent
    sites = [] if installation.image else sorted(place.glob("lib/python3*/site-packages"))
    times = [str(site.stat().st_mtime_ns) for site in sites]
    words = (
        installation.package,
        installation.version,
        installation.python,
        installation.image_id,
        installation.source.model_dump_json(exclude={"recorded"}),
        *installation.overlays,
        *([installation.user] if installation.user else []),
    )
    return hashlib.sha256("\0".join((*words, *times)).encode()).hexdigest()[:24]


async def _query_profile(installation: Installation, seconds: float) -> dict[str, Any]:
    """Runs ``ask_engine`` in the engine's interpreter and returns its answer, or a dict with only a ``problem``."""
    # kvtierd.node.planning.inputs makes no Installation for a source with an empty start.
    start = list(installation.source.start)
    if start[0] != "-m":
        start[0] = os.path.join(os.path.dirname(installation.python), start[0])  # noqa: PTH118, PTH120 - of a container too
    program = resources.files("kvtierd.host").joinpath("ask_engine.py").read_text(encoding="utf-8")
    request = json.dumps(
        {"start": start, "tables": installation.source.tables, "files": installation.source.files}
    )
    # Compiled apart, since its "from __future__" must be a first statement.
    command = [
        installation.python,
        "-c",
        f"{IGNORE_WORKING_DIRECTORY};exec(sys.argv.pop(1))",
        program,
        request,
    ]
    result = await installation.run(command, seconds)
    line = next((line for line in reversed(result.stdout.splitlines()) if line.startswith(MARK)), None)
    if line is None:
        return {
            "problem": f"{installation.package} cannot be asked for its options: {describe_query_failure(result)}"
        }
    try:
        answer: dict[str, Any] = json.loads(line.removeprefix(MARK))
        EngineProfile.from_stored(answer)
    except ValueError as error:
        return {
            "problem": f"{installation.package} gave an answer that cannot be read: {str(error).splitlines()[0]}"
        }
    return answer | {"asked": sorted(installation.value_ids)}
