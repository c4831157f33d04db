"""Parses ``docker run`` command lines, including podman's, nerdctl's and those in kvtierd's plan. Pure."""

import dataclasses
import re
from collections.abc import Collection, Sequence
from pathlib import PurePosixPath
from typing import Final

DEFAULT_SHM_BYTES: Final = 64 * 1024**2
SHM: Final = "/dev/shm"  # noqa: S108 - a mount point

CLIENT_PROGRAMS: Final = frozenset({"docker", "podman", "nerdctl", "isula", "kvtierd.engines.docker_run"})
_ALIASES: Final = {"v": "volume", "e": "env", "p": "publish", "net": "network", "w": "workdir", "u": "user"}
# Options that take no value, such as -itd and --rm. One that is missing here swallows the word after it.
_SWITCH: Final = re.compile(
    r"-[ditPq]+(=\w+)?|--(detach|disable-content-trust|env-host|init|interactive|no-healthcheck|no-hosts"
    r"|oom-kill-disable|privileged|publish-all|quiet|read-only|replace|rmi?|sig-proxy|tty|use-api-socket)"
)


@dataclasses.dataclass(frozen=True, slots=True)
class DockerLine:
    """The options in front of the image, as (long name, value) in their order, the image, and the command after it."""

    options: tuple[tuple[str, str], ...]
    image: str
    command: tuple[str, ...] = ()
    client_options: tuple[str, ...] = ()  # the words between the client and its verb

    def values(self, name: str) -> list[str]:
        """Returns all values of an option, in order."""
        return [value for option, value in self.options if option == name]

    def value(self, name: str) -> str:
        """Returns the last value of an option; "" if the option is absent."""
        return next(reversed(self.values(name)), "")

    @property
    def network(self) -> str:
        """The name or mode of the container's network; ``bridge`` by default."""
        text = self.value("network") or "bridge"
        return _parse_fields(text).get("name", text)

    @property
    def has_npus(self) -> bool:
        """Whether the container gets Ascend devices: by file, from Ascend's runtime, or by being privileged.

        A privileged container counts only if its image or an option contains "ascend".
        """
        text = " ".join(f"{name}={value}" for name, value in self.options)
        if re.search(r"/dev/davinci|ASCEND_VISIBLE_DEVICES|runtime=ascend", text):
            return True
        return self.value("privileged") == "true" and "ascend" in f"{text} {self.image}".lower()

    @property
    def versions(self) -> dict[str, str]:
        """The engine's version by distribution name, if the tag of its official image states it; else empty."""
        match = re.search(
            r"(?:^|/)(vllm-ascend|vllm|sglang)(?:-openai)?:v?(\d+\.\d+\.\d+(?:rc\d+)?)", self.image
        )
        return {match[1]: match[2]} if match else {}

    def binds(self, path: str) -> bool:
        """Returns whether this path in the container, or a directory above it, is mounted from the host."""
        volumes = [volume.split(":") for volume in self.values("volume")]
        targets = [v[1] for v in volumes if len(v) > 1 and v[0].startswith(("/", ".", "~", "$"))]
        targets += [
            _mount_target(m) for m in map(_parse_fields, self.values("mount")) if m.get("type") == "bind"
        ]
        return any(PurePosixPath(path).is_relative_to(target) for target in targets if target)

    def shm_bytes(self) -> int | None:
        """Returns the size of /dev/shm; ``None`` if the host determines it. Raises ``ValueError`` for an invalid size."""
        if self.value("ipc") == "host" or self.binds(SHM):
            return None
        # Rewrites --tmpfs /dev/shm:size=8g in the form of --mount: target=/dev/shm,size=8g.
        mounts = [f"target={tmpfs.replace(':', ',', 1)}" for tmpfs in self.values("tmpfs")]
        for mount in map(_parse_fields, (*mounts, *self.values("mount"))):
            if _mount_target(mount).rstrip("/") == SHM:
                return _parse_size(mount.get("size") or mount.get("tmpfs-size") or "0") or None
        return _parse_size(self.value("shm-size") or "0") or DEFAULT_SHM_BYTES

    def host_port(self, port: int) -> int | None:
        """Returns the host's port for a port of the container; ``None`` if no single fixed port is published.

        On the host's network, returns ``port`` itself.
        """
        if self.network == "host":
            return port
        # 9000:8000 or 127.0.0.1:9000:8000/tcp, where 9000 is the host's port.
        matches = (re.fullmatch(rf"(?:.*:)?(\d{{1,5}}):{port}(?:/tcp)?", p) for p in self.values("publish"))
        return next((int(match[1]) for match in matches if match), None)


def read_docker_line(argv: Sequence[str], verbs: Collection[str] = ("run", "create")) -> DockerLine | None:
    """Parses a command of docker or a similar client; returns ``None`` unless it has one of ``verbs``.

    Words before the client are skipped, and ``docker compose run`` does not count. For ``exec``, ``image`` is the
    container's name.
    """
    client_at = None
    for at, word in enumerate(argv):
        if client_at is not None and word in verbs:
            client_options = tuple(option for option in argv[client_at + 1 : at] if option != "container")
            return dataclasses.replace(_parse_run_arguments(argv[at + 1 :]), client_options=client_options)
        if word.rpartition("/")[2] in CLIENT_PROGRAMS:
            client_at = at
        elif word in {"exec", "compose"}:
            # The "run" of "docker compose run" or "docker exec NAME run" is not docker's own verb.
            client_at = None
    return None


def _parse_run_arguments(argv: Sequence[str]) -> DockerLine:
    """Splits the words after docker's verb into options, image and command; a missing image is "".

    A known switch gets the value "true", and every other option takes a value. A ``$WORD`` among the options becomes
    the option ``variable``, unless its name suggests the image.
    """
    options: list[tuple[str, str]] = []
    words = iter(argv)
    for word in words:
        if _SWITCH.fullmatch(word):
            options.append((word.lstrip("-"), "true"))
        elif match := re.fullmatch(r"(?:--([^=]+)|-[ditPq]*(\w))(.*)", word, flags=re.DOTALL):
            # The value is attached (--name=x, -p80:80) or is the next word (--name x, -itv /a:/b).
            name = match[1] or match[2]
            value = match[3].removeprefix("=") if match[3] else next(words, "")
            options.append((_ALIASES.get(name, name), value))
        elif word.startswith("$") and not re.search("image|img", word, flags=re.IGNORECASE):
            options.append(("variable", word))  # may stand for any options
        elif word != "--":
            return DockerLine(tuple(options), word, tuple(words))
    return DockerLine(tuple(options), "")


def parse_mount(text: str) -> tuple[str, str, str]:
    """Returns the source, target and mode ("ro" or "") in a value of ``--mount``."""
    mount = _parse_fields(text)
    read_only = mount.get("readonly", mount.get("ro", "false")) not in {"false", "0"}
    return mount.get("source") or mount.get("src", ""), _mount_target(mount), "ro" if read_only else ""


def _parse_fields(text: str) -> dict[str, str]:
    """Parses ``a=1,b=2`` into a dict. A field without ``=`` gets ""."""
    return {key: value for key, _, value in (field.partition("=") for field in text.split(","))}


def _mount_target(mount: dict[str, str]) -> str:
    return mount.get("target") or mount.get("destination") or mount.get("dst", "")


def _parse_size(text: str) -> int:
    """Returns the bytes of one of docker's sizes, or raises ``ValueError``.

    Docker's units are binary however they are spelt, and a bare number is bytes.
    """
    match = re.fullmatch(r"(\d{1,20}(?:\.\d+)?) ?([kmgtp]?)i?b?", text.lower())
    if match is None:
        raise ValueError(f"{text!r} is not a size")
    return int(float(match[1]) * 1024 ** " kmgtp".index(match[2] or " "))
