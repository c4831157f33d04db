"""Calls the client of docker (18.09 or later) or podman, and turns its complaints into errors with a remedy.

Blocking. It imports little, since the wrapper of every container holds it.
"""

import json
import re
import subprocess
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from kvtierd.errors import HostError

OWNER_LABEL = "kvtierd.owner"  # the runtime directory of the daemon whose unit the container is
ASK_SECONDS = 5.0
CHANGE_SECONDS = 60.0  # to create or remove a container

Run = Callable[[Sequence[str], float], subprocess.CompletedProcess[str]]

# What the client says, the error's code, its message ("": the client's own words) and the remedy.
_COMPLAINTS = (
    (
        r"permission denied.*\.sock|\.sock.*permission denied", "docker.denied", "{who} may not use docker's socket",
        "Add that user to the group docker (usermod -aG docker USER), or leave out user in the settings.",
    ),
    (
        r"cannot connect to|failed to connect to|error during connect", "docker.down", "docker's daemon does not run",
        "Start it: systemctl enable --now docker.",
    ),
    (r"no such container", "docker.no-container", "", ""),
    (
        r"no such image|image not known", "docker.no-image", "the image {last} is not on this host",
        "Fetch it ({client} pull {last}, or {client} load), or correct image in the settings.",
    ),
    (
        r"bind (mount )?source path does not exist|statfs .*no such file", "docker.no-mount", "",
        "Create it, or correct mounts in the settings.",
    ),
)  # fmt: skip


class ContainerState(NamedTuple):
    """What ``docker inspect`` says of a container.

    Attributes:
        pid: Of its first process, on docker's host; 0 if it does not run.
        error: Why it could not be started.
        owner: The value of ``OWNER_LABEL``, which names the daemon that may remove it; ``None`` without that label.
        host_config: The options in force, without those that docker has discarded.
    """

    id: str
    pid: int
    status: str
    exit_code: int
    error: str
    out_of_memory: bool
    owner: str | None
    hosts_file: str
    host_config: dict[str, Any]


def run_subprocess(
    argv: Sequence[str], seconds: float, env: Mapping[str, str] | None = None, stdin_text: str = ""
) -> subprocess.CompletedProcess[str]:
    """Runs the command in its own session and captures its text. A timeout raises, but an exit code does not."""
    return subprocess.run(
        argv,
        env=env,
        input=stdin_text,
        capture_output=True,
        text=True,
        errors="replace",
        timeout=seconds,
        check=False,
        start_new_session=True,
    )


class DockerClient:
    """A client of docker or podman. Every method raises ``HostError`` with a code that begins with ``docker.``.

    Args:
        program: The client's name or path.
        run: Runs a command within so many seconds; raises as ``subprocess.run`` does.
        who: Who runs it, for messages.
    """

    def __init__(self, program: str, run: Run = run_subprocess, who: str = "this user") -> None:
        self.program = program
        self._run = run
        self._who = who

    def call(self, *arguments: str, seconds: float = ASK_SECONDS) -> subprocess.CompletedProcess[str]:
        """Runs the client with these arguments and returns the result.

        Raises ``HostError`` unless it succeeds in time.
        """
        try:
            result = self._run([self.program, *arguments], seconds)
        except subprocess.TimeoutExpired:
            raise HostError(
                f"{self.program} does not answer within {seconds:g} s",
                hint="See journalctl -u docker; restarting its daemon ends all containers unless live-restore is on.",
                code="docker.hung",
            ) from None
        except OSError:
            raise HostError(
                f"{self.program} is not installed, or cannot be run",
                hint="Install it, or name another client in [node] container_client.",
                code="docker.no-client",
            ) from None
        if result.returncode != 0:
            raise self._error_from_stderr(arguments, result)
        return result

    def container(self, name: str) -> ContainerState | None:
        """Returns the state of the container with this name or id; ``None`` if there is none."""
        try:
            details = self.inspect("container", name)
        except HostError as error:
            if error.stable_code == "docker.no-container":
                return None
            raise
        state = details["State"]
        return ContainerState(
            id=details["Id"],
            pid=state["Pid"] if state["Running"] else 0,
            status=state["Status"],
            exit_code=state["ExitCode"],
            error=state.get("Error", ""),
            out_of_memory=state.get("OOMKilled", False),
            owner=(details["Config"].get("Labels") or {}).get(OWNER_LABEL),
            hosts_file=details.get("HostsPath", ""),
            host_config=details["HostConfig"],
        )

    def image(self, name: str) -> tuple[str, dict[str, str]]:
        """Returns the id and the environment of an image. Raises ``HostError`` if the image is not on this host."""
        details = self.inspect("image", name)
        entries = (entry.partition("=") for entry in (details.get("Config") or {}).get("Env") or ())
        return details["Id"], {variable: value for variable, _, value in entries}

    def remove(self, container_id: str) -> None:
        """Kills and removes a container with its anonymous volumes. A container that is already gone is no error."""
        try:
            self.call("rm", "--force", "--volumes", container_id, seconds=CHANGE_SECONDS)
        except HostError:
            # It may have gone by itself (--rm) or been removed by somebody else meanwhile, which counts as success.
            if self.container(container_id) is not None:
                raise

    def inspect(self, kind: str, name: str) -> dict[str, Any]:
        """Returns the first object that ``docker KIND inspect NAME`` prints, for a container or an image.

        Raises ``HostError`` if there is no such object, or the output is not like docker's.
        """
        output = self.call(kind, "inspect", name).stdout
        try:
            details: dict[str, Any] = json.loads(output)[0]
        except ValueError, LookupError:
            raise HostError(
                f"{self.program} {kind} inspect does not answer as docker does",
                hint="Name docker or podman in [node] container_client.",
                code="docker.failed",
            ) from None
        return details

    def _error_from_stderr(
        self, arguments: Sequence[str], result: subprocess.CompletedProcess[str]
    ) -> HostError:
        lines = [line for line in result.stderr.splitlines() if line.strip() and "--help'" not in line]
        last_line = lines[-1][:500] if lines else f"exit {result.returncode}"
        default_message = f"{self.program} {arguments[0]} failed: {last_line}"
        names = {"who": self._who, "client": self.program, "last": arguments[-1]}
        # The first match wins, so the order of _COMPLAINTS matters. {last} is the image only if that is the last
        # argument.
        for pattern, code, message, hint in _COMPLAINTS:
            if re.search(pattern, result.stderr, re.IGNORECASE):
                return HostError(
                    message.format(**names) or default_message, hint=hint.format(**names), code=code
                )
        return HostError(default_message, code="docker.failed")
