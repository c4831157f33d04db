"""Conformance checks for a driver's attributes and ``launch``. A failed check shows its docstring to the user."""

import functools
import math
import os
import posixpath
import re
import signal
import warnings
from collections.abc import Iterable
from unittest import mock

from kvtierd.base.secrets.redact import redact
from kvtierd.plan.engine import API_VERSION, OLDEST_API_VERSION, EngineContext, EngineLaunch, ProfileSource
from kvtierd.plan.engine_profile import argument_problems
from kvtierd.plan.engines.pool_options import argv_without_pool
from kvtierd.plan.model import IDENTITY_MARK, Note, Refusal
from kvtierd.plugins import DRIVER_MEMBERS, deprecation_warnings
from kvtierd.testing.contexts import engine_context
from kvtierd.testing.guard import watched
from kvtierd.testing.subject import (
    ConformanceRule,
    Subject,
    accepted,
    ask,
    expect,
    launches,
    same_type,
    situations,
)

NAME = re.compile(r"[a-z][a-z0-9]*(-[a-z0-9]+)*")
_DATA_MEMBERS = ("name", "api_version", "default_port", "package", "versions")
_CODE = re.compile(r"[a-z0-9]+([.-][a-z0-9]+)*")
_ENV_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_SUPERVISORS_ENV = (
    "NOTIFY_SOCKET",
    "WATCHDOG_USEC",
    "WATCHDOG_PID",
    "LISTEN_FDS",
    "LISTEN_PID",
    "LISTEN_FDNAMES",
)
_SHELLS = frozenset({"sh", "bash", "dash", "zsh", "ksh", "ash", "csh", "fish"})
_SHELL_SYNTAX = re.compile(r"\$\(|\$\{?[A-Za-z_]|`|^~/|^[|&;<>]+$|^\d?>{1,2}")
_UNKNOWN_ARG = "kvtierd-conformance-unknown"


def members(subject: Subject) -> None:
    """The driver has all members of EngineDriver, with the declared types."""
    driver = subject.driver
    missing = [name for name in DRIVER_MEMBERS if not hasattr(driver, name)]
    expect(not missing, f"the driver lacks {', '.join(missing)}")
    for name in ("name", "versions"):
        value = getattr(driver, name)
        expect(isinstance(value, str), f"{name} is {value!r}, not a text")
    for name in ("api_version", "default_port"):
        value = getattr(driver, name)
        expect(type(value) is int, f"{name} is {value!r}, not a whole number")
    package: object = driver.package
    expect(package is None or (isinstance(package, str) and package), f"package is {package!r}")
    for name in set(DRIVER_MEMBERS) - set(_DATA_MEMBERS):
        expect(callable(getattr(driver, name)), f"{name} cannot be called")


def api_version(subject: Subject) -> None:
    """Written for this kvtierd's plugin API, or for an older one that still works; that is worth a warning."""
    expect(
        OLDEST_API_VERSION <= subject.driver.api_version <= API_VERSION,
        f"api_version is {subject.driver.api_version!r}, this kvtierd has {API_VERSION}"
        f" and takes drivers from {OLDEST_API_VERSION} on",
    )
    for text in deprecation_warnings(subject.driver):
        warnings.warn(text, DeprecationWarning, stacklevel=2)


def name(subject: Subject) -> None:
    """Lower-case words joined by hyphens: it is written in settings and shown in tables."""
    given = subject.driver.name
    expect(
        NAME.fullmatch(given) and len(given) <= 40,
        f"name is {given!r}; like vllm-ascend, 40 characters at most",
    )


def default_port(subject: Subject) -> None:
    """Not a port that needs root, not one that Linux gives to outgoing connections."""
    port = subject.driver.default_port
    expect(1024 <= port < 32768, f"default_port is {port}; 1024 to 32767 are fit for a server")


def versions(subject: Subject) -> None:
    """A PEP 440 specifier that admits some version, and the package that it is about."""
    from packaging.specifiers import InvalidSpecifier, SpecifierSet

    given = subject.driver.versions
    try:
        SpecifierSet(given)
    except InvalidSpecifier as error:
        expect(holds=False, message=f"versions is no PEP 440 specifier: {error}")
    expect(
        not given or subject.driver.package, f"versions is {given!r} but package is None: versions of what?"
    )


def answers(subject: Subject) -> None:
    """launch() returns in every situation and for any version, and accepts at least one situation."""
    for situation, _, launch in launches(subject):
        expect(launch.argv, f"launch() with {situation} has an empty argv")
        EngineLaunch.model_validate(launch.model_dump())
    accepted(subject)


def pure(subject: Subject) -> None:
    """Touches no file, no process and no network, even when it swallows the error that forbids it."""
    driver = subject.driver
    for situation, context in situations(subject):
        with watched() as touched:
            ask(f"launch() with {situation}", functools.partial(driver.launch, context))
            ask(f"metrics_url() with {situation}", functools.partial(driver.metrics_url, context))
        expect(not touched, f"launch() with {situation} is not pure: {'; '.join(touched[:3])}")


def repeatable(subject: Subject) -> None:
    """The same context gives the same launch, in any environment: kvtierctl plans and the daemon launches."""
    first = {situation: launch for situation, _, launch in launches(subject)}
    other = {"HOME": "/elsewhere", "PATH": "/elsewhere/bin", "LD_LIBRARY_PATH": "/elsewhere/lib", "LANG": "C"}
    with mock.patch.dict(os.environ, other, clear=True):
        for situation, _, launch in launches(subject):
            expect(
                launch == first[situation],
                f"launch() with {situation} gave two answers: {_describe_differing_fields(first[situation], launch)}",
            )


def _describe_differing_fields(first_launch: EngineLaunch, second_launch: EngineLaunch) -> str:
    left = first_launch.model_dump()
    right = second_launch.model_dump()
    return "; ".join(f"{key}: {left[key]!r} and {right[key]!r}" for key in left if left[key] != right[key])


def argv(subject: Subject) -> None:
    """argv is ready for execve: no empty arguments, no shell syntax, no shell."""
    for situation, _, launch in launches(subject):
        if launch.refusals:
            continue  # it will not be run
        for place, item in enumerate(launch.argv):
            where = f"argv[{place}] with {situation}"
            expect(item, f"{where} is empty")
            expect("\0" not in item, f"{where} has a NUL character")
            expect(not _SHELL_SYNTAX.search(item), f"{where} is {item!r}: no shell will expand it")
            if posixpath.basename(item) in _SHELLS:
                after = launch.argv[place + 1 : place + 4]
                runs = any(re.fullmatch(r"-[a-z]*c[a-z]*", flag) for flag in after)
                expect(not runs, f"{where} runs a shell: {' '.join(launch.argv[place : place + 3])!r}")


def environment(subject: Subject) -> None:
    """The environment is valid for execve, has none of systemd's variables, and includes the configured env."""
    for situation, _, launch in launches(subject):
        for key, value in launch.env.items():
            expect(_ENV_NAME.fullmatch(key), f"env with {situation}: {key!r} is no name of a variable")
            expect("\0" not in value, f"env with {situation}: {key} has a NUL character")
            expect(
                key not in _SUPERVISORS_ENV,
                f"env with {situation} has {key}: that is between kvtierd and systemd",
            )
    context = accepted(subject)
    wanted = {"KVTIERD_CONFORMANCE": "1"}
    launch = ask("launch()", lambda: subject.driver.launch(context.model_copy(update={"env": wanted})))
    expect(launch.env.items() >= wanted.items(), "what the settings say under env does not reach the engine")


def no_secrets(subject: Subject) -> None:
    """argv is public (ps, plan, status): keys and passwords go into a private file."""
    for situation, _, launch in launches(subject):
        shown = redact(list(launch.argv))
        for place, item in enumerate(launch.argv):
            near = " ".join(shown[max(0, place - 1) : place + 1])[:80]
            expect(item == shown[place], f"argv with {situation} carries a secret ({near})")


def ports(subject: Subject) -> None:
    """Uses its port, claims the others, and two engines on one host want different ones."""
    first = accepted(subject)
    second = first.model_copy(
        update={
            "name": "e1",
            "index": first.index + 1,
            "port": first.port + 1,
            "devices": (2, 3),
            "work_dir": "/var/lib/kvtierd/engines/e1",
        }
    )
    first_launch, second_launch = (
        ask("launch()", functools.partial(subject.driver.launch, c)) for c in (first, second)
    )
    if first_launch.serves_http:
        expect(
            _mentions_port(first_launch, first.port) and _mentions_port(second_launch, second.port),
            f"port {first.port} is nowhere in argv, env or files",
        )
    taken = {first.port, 5000, 6000}
    for launch in (first_launch, second_launch):
        for purpose, port in launch.extra_ports.items():
            expect(purpose, "an extra port has no purpose")
            expect(1024 <= port <= 65535, f"extra port {port} ({purpose}) is not in 1024 to 65535")
            expect(
                port not in taken,
                f"extra port {port} ({purpose}) is taken: by the engine itself, MemCache or another engine",
            )
            taken.add(port)
        taken.add(second.port)
    clash = {f.path for f in first_launch.files} & {f.path for f in second_launch.files}
    differing = [p for p in clash if _file_content(first_launch, p) != _file_content(second_launch, p)]
    expect(not differing, f"two engines write different things into {', '.join(differing)}")


def _mentions_port(launch: EngineLaunch, port: int) -> bool:
    """Returns whether the port's number occurs in the launch's argv, environment or files."""
    texts: Iterable[str] = (*launch.argv, *launch.env.values(), *(f.content for f in launch.files))
    return any(re.search(rf"(?<!\d){port}(?!\d)", text) for text in texts)


def _file_content(launch: EngineLaunch, path: str) -> str:
    return next(f.content for f in launch.files if f.path == path)


def files(subject: Subject) -> None:
    """Files have unique absolute paths and octal modes, and are not world-writable."""
    for situation, _, launch in launches(subject):
        paths = [f.path for f in launch.files]
        expect(len(paths) == len(set(paths)), f"files with {situation}: a path comes twice")
        for file in launch.files:
            normal = posixpath.isabs(file.path) and posixpath.normpath(file.path) == file.path
            expect(normal, f"files with {situation}: {file.path!r} is not an absolute path without '..'")
            octal = re.fullmatch(r"0[0-7]{3}", file.mode)
            expect(octal, f"files with {situation}: mode {file.mode!r} is not octal text like '0640'")
            expect(
                not int(file.mode, 8) & 0o002,
                f"files with {situation}: {file.path} can be written by anybody",
            )


def readiness(subject: Subject) -> None:
    """Readiness has a probe and finite timeouts."""
    for situation, _, launch in launches(subject):
        ready = launch.readiness
        if launch.serves_http:
            expect(ready.probes, f"readiness with {situation} has no probe")
        for label in ("deadline_seconds", "interval_seconds", "timeout_seconds"):
            _expect_positive_and_finite(f"readiness.{label} with {situation}", getattr(ready, label))
        expect(
            0 <= ready.holdoff_seconds < ready.deadline_seconds,
            f"readiness.holdoff_seconds with {situation} is not within the deadline",
        )
        if ready.liveness_seconds is not None:
            _expect_positive_and_finite(
                f"readiness.liveness_seconds with {situation}", ready.liveness_seconds
            )


def ending(subject: Subject) -> None:
    """Stopping has a timeout, restarts have a limit, and no fatal pattern matches every line."""
    for situation, _, launch in launches(subject):
        stop = launch.stop
        restart = launch.restart
        expect(stop.signal in signal.Signals.__members__, f"stop.signal with {situation} is {stop.signal!r}")
        _expect_positive_and_finite(f"stop.timeout_seconds with {situation}", stop.timeout_seconds)
        for label in ("first_seconds", "longest_seconds", "reset_after_seconds"):
            _expect_positive_and_finite(f"restart.{label} with {situation}", getattr(restart, label))
        expect(1 <= restart.factor < math.inf, f"restart.factor with {situation} is {restart.factor}")
        expect(0 <= restart.jitter < 1, f"restart.jitter with {situation} is {restart.jitter}")
        expect(restart.limit >= 0, f"restart.limit with {situation} is {restart.limit}")
        for pattern in restart.fatal_patterns:
            expect(len(pattern.strip()) >= 4, f"restart.fatal_patterns has {pattern!r}, which fits any line")
        expect(0 not in restart.fatal_exit_codes, "restart.fatal_exit_codes has 0")
        expect(launch.clients is None or launch.clients >= 0, f"clients with {situation} is {launch.clients}")


def _expect_positive_and_finite(what: str, value: float) -> None:
    expect(0 < value < math.inf, f"{what} is {value}: it must be more than 0 and finite")


def _notes_and_refusals(launch: EngineLaunch) -> list[Note | Refusal]:
    return [*launch.notes, *launch.refusals]


def remarks(subject: Subject) -> None:
    """Notes and refusals have a stable code and a message."""
    for situation, _, launch in launches(subject):
        for remark in _notes_and_refusals(launch):
            expect(
                _CODE.fullmatch(remark.code),
                f"with {situation}: the code {remark.code!r} is not like 'engine.arg-unknown'",
            )
            expect(remark.message.strip(), f"with {situation}: {remark.code} has no message")


def unknown_args(subject: Subject) -> None:
    """An option of the settings is never dropped in silence: refused, noted, or handed to the engine to judge."""
    context = accepted(subject)
    for args in ({_UNKNOWN_ARG: 1}, {_UNKNOWN_ARG: "x"}, {_UNKNOWN_ARG: True}, {_UNKNOWN_ARG: {"a": [1]}}):
        changed_context = context.model_copy(update={"args": {**context.args, **args}})
        launch = ask(f"launch() with args {args}", functools.partial(subject.driver.launch, changed_context))
        texts = [r.message for r in _notes_and_refusals(launch)] + list(launch.argv)
        is_mentioned = any(_UNKNOWN_ARG in text or _UNKNOWN_ARG.replace("-", "_") in text for text in texts)
        expect(is_mentioned, f"args {args} is dropped: it is in no refusal, no note and not in argv")


def unknown_version(subject: Subject) -> None:
    """A version outside ``versions`` gets a note or a refusal."""
    driver = subject.driver
    if not driver.versions:
        return
    context: EngineContext = engine_context(version="0.0.0.dev0", args=dict(subject.args))
    launch = ask("launch() with version 0.0.0.dev0", lambda: driver.launch(context))
    texts = [r.message for r in _notes_and_refusals(launch)]
    expect(
        any("0.0.0.dev0" in text for text in texts),
        f"version 0.0.0.dev0 is not in {driver.versions!r} and no note or refusal says so",
    )


def profile(subject: Subject) -> None:
    """The options that the driver passes are valid according to its own profile."""
    driver = subject.driver
    if not hasattr(driver, "profile"):
        return
    context = accepted(subject)
    source = ask("profile()", lambda: driver.profile(context.version))
    same_type("profile()", source, ProfileSource)
    recorded = source.recorded
    changed_context = context.model_copy(
        update={"profile": recorded, "version": recorded.version or context.version}
    )
    words = ask("launch() with its own profile", lambda: driver.launch(changed_context)).argv
    first = next((at for at, word in enumerate(words) if word.startswith("--")), len(words))
    wrong = [problem.text for problem in argument_problems(words[first:], recorded) if problem.fatal]
    expect(not wrong, f"the engine would stop at what the driver passes: {'; '.join(wrong)}")


def keys(subject: Subject) -> None:
    """A launch that declares weights has a guard, or IDENTITY_MARK in argv or env. Its options name no host or path."""
    for situation, context, launch in launches(subject):
        inputs = launch.kv_inputs
        marked = IDENTITY_MARK in " ".join((*launch.argv, *launch.env.values()))
        expect(all(IDENTITY_MARK not in f.content for f in launch.files), "a file cannot have IDENTITY_MARK")
        if inputs is None or not inputs.weights:
            expect(not marked, f"with {situation}: IDENTITY_MARK needs the weights in kv_inputs")
        elif not launch.refusals:
            is_guarded = any(patch.guards_pool for patch in launch.patches)  # the guard adds the identity
            needs_mark = launch.clients != 0 and not is_guarded
            expect(marked or not needs_mark, f"with {situation}: IDENTITY_MARK is not in argv or env")
            moved = context.model_copy(update={"model": "/copy", "name": "e9", "port": 9, "work_dir": "/e9"})
            other = ask("launch()", functools.partial(subject.driver.launch, moved)).kv_inputs
            expect(other and other.options == inputs.options, f"with {situation}: a copy has other options")


def guard(subject: Subject) -> None:
    """A launch with a guard has only one, and the driver's pool_options name the options that give the pool."""
    for situation, _, launch in launches(subject):
        guards = [patch for patch in launch.patches if patch.guards_pool]
        if launch.refusals or not guards:
            continue
        expect(len(guards) == 1, f"with {situation}: {len(guards)} patches have guards_pool")
        expect(
            argv_without_pool(launch.argv, subject.driver) != launch.argv,
            f"with {situation}: a patch has guards_pool, but pool_options take nothing out of argv",
        )


CHECKS = (
    ConformanceRule("members", members),
    ConformanceRule("api-version", api_version),
    ConformanceRule("name", name),
    ConformanceRule("default-port", default_port),
    ConformanceRule("versions", versions),
    ConformanceRule("launch-answers", answers),
    ConformanceRule("launch-pure", pure),
    ConformanceRule("launch-repeatable", repeatable),
    ConformanceRule("launch-argv", argv),
    ConformanceRule("launch-profile", profile),
    ConformanceRule("launch-environment", environment),
    ConformanceRule("launch-no-secrets", no_secrets),
    ConformanceRule("launch-ports", ports),
    ConformanceRule("launch-files", files),
    ConformanceRule("launch-keys", keys),
    ConformanceRule("launch-guard", guard),
    ConformanceRule("launch-readiness", readiness),
    ConformanceRule("launch-ending", ending),
    ConformanceRule("launch-remarks", remarks),
    ConformanceRule("launch-unknown-args", unknown_args),
    ConformanceRule("launch-unknown-version", unknown_version),
)
