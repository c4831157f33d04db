"""The main process of a container unit: ``python -m kvtierd.engines.docker_run --name N -- run OPTION... -- IMAGE ...``.

It does what ``docker run`` does, and what a supervisor needs beyond that. A container that an earlier run left behind is
replaced, a foreign one is not. Nothing is pulled, and nothing is created on the host for a mount. SIGTERM becomes
``docker stop``. It outlasts a restart of docker's daemon, and ends only when the container has, with its exit status.
No value of a variable is on the command line of docker's client, which every user of the host can read.
"""

import argparse
import contextlib
import functools
import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from types import FrameType

from kvtierd.base.docker_variables import CONTAINER_ONLY, read_env_options, split_off_env_options
from kvtierd.base.liveness import is_running
from kvtierd.errors import HostError
from kvtierd.host.docker_client import (
    CHANGE_SECONDS,
    OWNER_LABEL,
    ContainerState,
    DockerClient,
    run_subprocess,
)

EXIT_TRY_AGAIN = 69
# ``plan.units.FATAL_EXITS`` and ``units.crash.diagnosis`` hold this number too.
EXIT_FATAL = 78  # trying again cannot help
EXIT_NOT_STARTED = 125
EXIT_KILLED = 128 + signal.SIGKILL
RETRY_SECONDS = 1
POLL_SECONDS = 0.2
_FATAL_ERROR_CODES = frozenset(
    {"docker.no-client", "docker.denied", "docker.no-image", "docker.no-mount", "docker.variable"}
)
_NO_INIT = re.compile(r"docker-init|catatonit|container-init")
# Names that choose the daemon, the configuration or the storage of docker's or podman's client.
_CLIENT_SETTING = re.compile(r"(DOCKER|CONTAINERS?|PODMAN|STORAGE)_\w+")


def main() -> int:
    """Runs the container and returns its exit status; ``EXIT_FATAL`` or ``EXIT_TRY_AGAIN`` if docker fails."""
    options = _parse_options()
    try:
        return _ContainerRun(options).run()
    except HostError as error:
        _print_error(f"{error.message}. {error.hint}".rstrip(". "))
        return EXIT_FATAL if error.stable_code in _FATAL_ERROR_CODES else EXIT_TRY_AGAIN
    finally:
        signal.signal(signal.SIGALRM, signal.SIG_IGN)  # a late alarm must not replace the exit status


def _parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="kvtierd.engines.docker_run")
    parser.add_argument("--name", help="of the container; without one it replaces none")
    parser.add_argument("--owner", required=True, help="the runtime directory of the daemon")
    parser.add_argument("--docker", default="docker", help="the client")
    parser.add_argument("--stop-seconds", type=float, default=20.0)
    parser.add_argument("--deadline-seconds", type=float, help="stop the container after this time")
    parser.add_argument(
        "--preload-of", metavar="SHELL", help="set LD_PRELOAD as this shell of the image does"
    )
    parser.add_argument(
        "--if-present", action="append", default=[], metavar="PATH", help="mount PATH only if the host has it"
    )
    parser.add_argument(
        "--env-options-from", metavar="VARIABLE", help="has further options of run, as a JSON list"
    )
    parser.add_argument("arguments", nargs=argparse.REMAINDER)
    return parser.parse_args()


class _ContainerRun:
    """One container, from its creation to its removal."""

    def __init__(self, options: argparse.Namespace) -> None:
        self._options = options
        self._docker = DockerClient(options.docker)
        self._creator = self._docker  # the client that has the container's variables
        # The signal handler ``_on_stop_signal`` reads ``_id``, and may run between any two statements.
        self._id = ""
        # The container's main process on the host; 0 until it has been seen.
        self._pid = 0
        self._stop_requested = False
        self._stop_process: subprocess.Popen[bytes] | None = None

    def run(self) -> int:
        """Installs the signal handlers, runs the container to its end, and returns its exit status.

        A leftover container is removed first. If docker has no init program, the run is repeated without ``--init``.
        """
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGALRM):
            signal.signal(number, self._on_stop_signal)
        # The deadline and the repetition in ``_on_stop_signal`` share the one alarm timer. 0 sets no deadline.
        signal.setitimer(signal.ITIMER_REAL, self._options.deadline_seconds or 0)
        self._remove_leftover()
        arguments = self._build_create_arguments()
        try:
            return self._create_and_run(arguments)
        except HostError as error:
            if "--init" not in arguments or not _NO_INIT.search(error.message):
                raise
            _print_warning(
                f"running without --init, so a program that is still starting may ignore a stop: {error.message}"
            )
            arguments.remove("--init")
            return self._create_and_run(arguments)

    def _remove_leftover(self) -> None:
        """Removes an existing container of this name. Raises ``HostError`` if that is not this daemon's."""
        leftover = self._docker.container(self._options.name) if self._options.name else None
        if leftover is None:
            return
        if leftover.owner != self._options.owner:
            whose = (
                f"belongs to the kvtierd of {leftover.owner}" if leftover.owner else "was not made by kvtierd"
            )
            raise HostError(
                f"a container named {self._options.name} exists and {whose}",
                hint=f"Stop that kvtierd's units, or remove or rename the container ({self._docker.program} rename).",
                code="docker.foreign",
            )
        self._docker.remove(leftover.id)

    def _build_create_arguments(self) -> list[str]:
        """Returns the arguments of ``docker create``. It may inspect the image, and run it to find its preload.

        Missing ``--if-present`` mounts are dropped, the owner's label is added, mounts are made strict,
        search paths get the image's directories, and the values of variables go to ``_creator``.
        """
        words: list[str] = self._options.arguments[self._options.arguments.index("run") + 1 :]
        words = _drop_missing_mounts(words, self._options.if_present)
        options = words[: words.index("--")]
        (image, *command) = words[words.index("--") + 1 :]
        if self._options.env_options_from:
            options += json.loads(os.environ.pop(self._options.env_options_from))
        _, image_env = self._docker.image(image)
        options = [_with_image_search_path(word, image_env) for word in make_mounts_strict(options)]
        shell = self._options.preload_of
        if shell and (libraries := find_shell_preload(self._docker, image, shell)):
            options = [f"--env=LD_PRELOAD={libraries}", *options]
        options, env_options = split_off_env_options(options)
        options += self._pass_variables_privately(read_env_options(env_options))
        return [f"--label={OWNER_LABEL}={self._options.owner}", *options, image, *command]

    def _pass_variables_privately(self, variables: Mapping[str, str | None]) -> list[str]:
        """Gives the values to ``_creator``, and returns the options with which it passes them on to the container.

        Most go through the client's environment: only as ``--env`` does a proxy win over that in docker's config.json.
        Those that would change how the client works go through its standard input, as a file of variables.

        Raises ``HostError`` for a line break in one of the latter.
        """
        options = []
        env = dict(os.environ)
        lines = []
        for name, value in variables.items():
            changes_client = CONTAINER_ONLY.fullmatch(name) or _CLIENT_SETTING.fullmatch(name)
            if value is not None and changes_client:
                lines.append(_format_env_file_line(name, value))
                continue
            options.append(f"--env={name}")
            if value is not None:
                env[name] = value
        run = functools.partial(run_subprocess, env=env, stdin_text="".join(lines))
        self._creator = DockerClient(self._docker.program, run)
        return [*options, "--env-file=/dev/stdin"] if lines else options

    def _create_and_run(self, arguments: list[str]) -> int:
        """Creates, runs and removes the container, and returns its exit status.

        If a stop signal came before the start, the container never runs and the status is that of SIGTERM.
        """
        created = self._creator.call("create", *arguments, seconds=CHANGE_SECONDS)
        sys.stderr.write(created.stderr)
        self._id = created.stdout.strip()
        try:
            # A stop that came before ``_id`` was set has reached no container, so this one is not started.
            return 128 + signal.SIGTERM if self._stop_requested else self._start_and_wait()
        finally:
            container_id = self._id
            self._id = ""  # from now on a signal starts no docker stop
            with contextlib.suppress(HostError):  # it does not run, and the next start removes it
                self._docker.remove(container_id)

    def _start_and_wait(self) -> int:
        """Starts the container, passes its output on until it has ended, and returns its exit status."""
        client = self._spawn_docker("start", "--attach", self._id)
        # With the pid, ``_inspect_with_retries`` can tell whether the container lives while docker's daemon is away.
        while not self._pid and client.poll() is None:
            time.sleep(POLL_SECONDS)
            with contextlib.suppress(HostError):
                self._inspect()
        while True:
            code = client.wait()
            detached_at = time.time()
            state = self._inspect_with_retries()
            if state is None:
                # The container is gone. Popen gives signal N as -N, and an exit status gives it as 128 + N.
                return code if code >= 0 else 128 - code
            if not state.pid:
                return _report_exit(state)
            _print_warning("docker's client has ended and the container still runs; attaching again")
            time.sleep(RETRY_SECONDS)
            self._spawn_docker("logs", f"--since={detached_at:.6f}", self._id).wait()
            client = self._spawn_docker("attach", "--no-stdin", "--sig-proxy=false", self._id)

    def _inspect(self) -> ContainerState | None:
        """Returns the container's state, or ``None`` if the container is gone, and remembers its pid."""
        state = self._docker.container(self._id)
        self._pid = self._pid or (state.pid if state else 0)
        return state

    def _inspect_with_retries(self) -> ContainerState | None:
        """Returns the container's state, waiting for docker's daemon as long as the container's process may live.

        Returns ``None`` if the container is gone. Raises ``HostError`` if docker fails and the process has ended.
        """
        while True:
            try:
                return self._inspect()
            except HostError:
                if self._pid and not is_running(self._pid):
                    raise
            time.sleep(RETRY_SECONDS)

    def _on_stop_signal(self, _number: int, _frame: FrameType | None) -> None:
        """Asks docker to stop the container, and sets an alarm that calls this handler again.

        A stop does nothing before the container runs or while docker's daemon is away.
        """
        self._stop_requested = True
        # Do not repeat a pending stop: many programs exit uncleanly on a second SIGTERM.
        if self._id and (self._stop_process is None or self._stop_process.poll() is not None):
            # -t is the one spelling that every docker takes: 28.0 renamed the long option.
            seconds = str(int(self._options.stop_seconds))
            self._stop_process = self._spawn_docker(
                "stop", "-t", seconds, self._id, output=subprocess.DEVNULL
            )
        signal.alarm(RETRY_SECONDS)

    def _spawn_docker(self, *arguments: str, output: int | None = None) -> subprocess.Popen[bytes]:
        # A session of its own: our signals must not reach docker's client, which would pass them on and stop waiting.
        return subprocess.Popen(
            [self._docker.program, *arguments],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )


def find_shell_preload(docker: DockerClient, image: str, shell: str) -> str:
    """Runs the image's shell in a container and returns its ``LD_PRELOAD``; "" if it preloads nothing.

    The images of vLLM Ascend preload jemalloc in .bashrc, which only an interactive shell reads.
    """
    run = ("run", "--rm", "--net=none", "--env=ASCEND_VISIBLE_DEVICES=", f"--entrypoint={shell}")
    try:
        answer = docker.call(*run, image, "-ic", "printenv LD_PRELOAD", seconds=CHANGE_SECONDS)
    except HostError:  # no such shell, or it preloads nothing
        return ""
    libraries = answer.stdout.strip().rpartition("\n")[2].strip(": ")
    return libraries if ".so" in libraries else ""


def _format_env_file_line(name: str, value: str) -> str:
    """Returns a line of docker's ``--env-file``, which knows no quotes. Raises ``HostError`` for a line break."""
    if "\n" in value or value.endswith("\r"):
        raise HostError(
            f"{name} has a line break, which docker takes only on its public command line",
            hint="Remove it from the value in the settings.",
            code="docker.variable",
        )
    return f"{name}={value}\n"


def _report_exit(state: ContainerState) -> int:
    """Returns the exit status of a container that has ended, and prints any cause that its own output cannot show.

    Raises ``HostError`` if docker has no init program. A container that never ran does not give 0.
    """
    if _NO_INIT.search(state.error):
        # ``_ContainerRun.run`` recognises this message, and tries again without --init.
        raise HostError(state.error)
    if state.error:
        _print_error(f"the container cannot start: {state.error}")
    elif state.out_of_memory and state.exit_code:
        _print_error(
            "the container ran out of memory, and the kernel sent SIGKILL; see memory_max and the host's memory"
        )
    elif state.exit_code == EXIT_KILLED:
        _print_error("the container was killed by SIGKILL")
    return state.exit_code or (0 if state.status in {"exited", "stopped", "removing"} else EXIT_NOT_STARTED)


def _drop_missing_mounts(arguments: list[str], paths: list[str]) -> list[str]:
    """Returns the arguments without the first ``-v`` of each path that the host lacks, and prints a note."""
    remaining = list(arguments)
    for path in paths:
        try:
            Path(path).stat()
        except FileNotFoundError, NotADirectoryError:
            for at, word in enumerate(remaining):
                if word == "-v" and remaining[at + 1].startswith(f"{path}:"):
                    del remaining[at : at + 2]
                    break
            # Hosts have npu-smi in one of two places.
            if not any(os.path.exists(other) for other in paths if Path(other).name == Path(path).name):  # noqa: PTH110 - never raises
                print(f"kvtierd: {path} is not on this host, so it is not mounted", file=sys.stderr)
        except OSError:
            continue  # docker's daemon may see what this user may not
    return remaining


def make_mounts_strict(options: list[str]) -> list[str]:
    """Returns the options with each ``-v`` of a host's path rewritten as ``--mount``.

    Docker then refuses a missing source instead of creating it. A ``-v`` with any mode but ``ro`` stays unchanged.
    """
    result = list(options)
    for at, word in enumerate(options[:-1]):
        if word not in {"-v", "--volume"}:
            continue
        match = re.fullmatch(r"(/[^:]*):(/[^:]*)(:ro)?", options[at + 1])
        if match is None:
            continue
        source, target, read_only = match.groups()
        fields = ["type=bind", f"source={source}", f"target={target}"]
        if read_only:
            fields.append("readonly")
        # Two words replace two, so the positions in ``options`` stay valid for ``result``.
        result[at : at + 2] = ["--mount", ",".join(map(_quote_csv_field, fields))]
    return result


def _quote_csv_field(text: str) -> str:
    """Quotes a field of ``--mount``, whose value docker reads as CSV."""
    if "," in text or '"' in text:
        return '"' + text.replace('"', '""') + '"'
    return text


def _with_image_search_path(option: str, image_env: Mapping[str, str]) -> str:
    """Appends the image's directories to the value of an ``--env=NAME=VALUE`` that sets a search path.

    Empty and repeated directories are dropped. Any other option is returned unchanged.
    """
    match = re.fullmatch(r"--env=(PATH|LD_LIBRARY_PATH|PYTHONPATH)=(.*)", option)
    if match is None:
        return option
    default = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin" if match[1] == "PATH" else ""
    entries = f"{match[2]}:{image_env.get(match[1], default)}".split(":")
    return f"--env={match[1]}={':'.join(dict.fromkeys(filter(None, entries)))}"


def _print_error(text: str) -> None:
    """Prints an error in the form in which the supervisor recognises the cause of a failure."""
    print(f"kvtierd docker: {text}", file=sys.stderr)


def _print_warning(text: str) -> None:
    print(f"kvtierd: WARNING: {text}", file=sys.stderr)


if __name__ == "__main__":
    os.umask(0o022)
    sys.exit(main())
