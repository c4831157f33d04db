"""The base classes and field types that the settings sections share."""

import re
from typing import Annotated, Literal, Self

from pydantic import BeforeValidator, Field, model_validator

from kvtierd.base.frozen import FrozenModel
from kvtierd.quantities import parse_duration, parse_size

Size = Annotated[int, BeforeValidator(parse_size)]
Duration = Annotated[float, BeforeValidator(parse_duration)]
MIN_PORT = 1025
MAX_PORT = 65535
Port = Annotated[int, Field(ge=MIN_PORT, le=MAX_PORT)]

MAX_NAME_CHARS = 63
_NAME = re.compile(rf"[a-z0-9][a-z0-9._-]{{0,{MAX_NAME_CHARS - 1}}}")
_CONTAINER_KEYS = (
    "image",
    "mounts",
    "extra_devices",
    "privileged",
    "ipc",
    "container_runtime",
    "docker_args",
)
# Options of docker run that docker_args may not hold, with the reason.
_RESERVED_OPTIONS = {
    "--name": "a container has the name of its unit",
    "--rm": "kvtierd removes the container when its unit ends",
    "--restart": "kvtierd starts the unit again",
    "--detach|-[it]*d[it]*": "the unit lasts as long as docker's client is attached",
    "--interactive|--tty|-[it]+": "a unit has no terminal",
    "--privileged": "write privileged = true, which also keeps the host's numbers of the cards",
}


def _check_absolute_path(value: object) -> object:
    """Returns the value, or raises ``ValueError`` for a text that does not begin with a slash."""
    if isinstance(value, str) and not value.startswith("/"):
        raise ValueError(f"{value!r} is not an absolute path")
    return value


def _check_unit_name(value: object) -> object:
    """Returns the value, or raises ``ValueError`` for a text that is no valid name of a unit or node."""
    if isinstance(value, str) and not _NAME.fullmatch(value):
        raise ValueError(
            f"{value!r} is not a name: small letters, digits, '.', '_' and '-', at most {MAX_NAME_CHARS}"
        )
    return value


AbsolutePath = Annotated[str, BeforeValidator(_check_absolute_path)]
UnitName = Annotated[str, BeforeValidator(_check_unit_name)]


class Section(FrozenModel):
    """Base of all tables: immutable, unknown keys are errors.

    Not pydantic's strict mode: values from the environment arrive as text.
    """


class RunnerSettings(Section):
    """The keys that [meta] and [[engine]] share: run as a host process or in a container."""

    runner: Literal["host", "docker"] = Field(
        "host",
        description="where it runs; host: as a process; docker: in a container (for [meta], not in modes lease and etcd)",
    )
    image: str | None = Field(
        None,
        description="container image (runner = docker)",
        examples=["quay.io/ascend/vllm-ascend:releases-v0.13.0-openeuler"],
    )
    mounts: tuple[str, ...] = Field(
        (),
        description="further bind mounts, source:target[:ro] (runner = docker)",
        examples=[["/data/weights:/root/.cache"]],
    )
    extra_devices: tuple[str, ...] = Field(
        (),
        description="further device files, /dev/source[:/target][:rwm]; a card among them is in the container, but the"
        " unit does not use it (runner = docker)",
        examples=[["/dev/infiniband"]],
    )
    privileged: bool = Field(
        False,
        description="docker run --privileged: the container sees every card under the host's number, and claims none"
        " (runner = docker)",
        examples=[True],
    )
    ipc: str | None = Field(
        None, pattern=r"^[a-z][\w.:/-]*$", description="docker run --ipc (runner = docker)", examples=["host"]
    )
    container_runtime: str | None = Field(
        None,
        pattern=r"^[\w/][\w./-]*$",
        description="docker run --runtime (runner = docker)",
        examples=["ascend"],
    )
    docker_args: tuple[str, ...] = Field(
        (),
        description="further arguments of docker run, one word each; they come after kvtierd's own (runner = docker)",
        examples=[["--security-opt", "label=disable"]],
    )
    wait_for_cards: bool = Field(
        True,
        description="delay the start of the engine or pool holder while one of its cards is in Alarm or Critical,"
        " full or taken; false: start all the same, as on a card that is shared on purpose",
        examples=[False],
    )

    @model_validator(mode="after")
    def _check_container_settings(self) -> Self:
        """Raises ``ValueError`` for docker without an image, and for container settings that are malformed or unused."""
        if self.runner == "docker" and not self.image:
            raise ValueError("runner docker needs an image")
        written = next((key for key in _CONTAINER_KEYS if getattr(self, key)), None)
        if self.runner == "host" and written:
            raise ValueError(
                f'{written} is for a container; write runner = "docker" as well, or leave it out'
            )
        # A word of docker's command line: one that begins with a dash would be an option.
        if self.image and not re.fullmatch(r"[\w][\w./:@+-]*", self.image):
            raise ValueError(f"image {self.image!r} is not the name of an image")
        wrong = [m for m in self.mounts if not re.fullmatch(r"/[^:]*:/[^:]*(:ro)?", m)]
        if wrong:
            raise ValueError(f"mount {wrong[0]!r} is not of the form /source:/target[:ro]")
        for device in self.extra_devices:
            if not re.fullmatch(r"/dev/[^:\s\0]+(:/[^:\s\0]+)?(:[rwm]{1,3})?", device):
                raise ValueError(f"device {device!r} is not of the form /dev/source[:/target][:rwm]")
        _check_docker_args(self.docker_args)
        return self


def _check_docker_args(words: tuple[str, ...]) -> None:
    """Raises ``ValueError`` for a word that is no option or value of ``docker run``, or is a reserved option."""
    for before, word in zip(("", *words), words, strict=False):
        if not word.isprintable() or word == "--":
            raise ValueError(f"docker_args: {word!r} is not an argument of docker run")
        # Docker would take any other word for the image.
        if not word.startswith("-") and (not before.startswith("-") or "=" in before):
            raise ValueError(f"docker_args: {word!r} is neither an option nor the value of one")
        if re.match(r"-[\w-]+ ", word):
            raise ValueError(f"docker_args: write the option and the value of {word!r} as two words")
        for option, reason in _RESERVED_OPTIONS.items():
            if re.fullmatch(option, word.partition("=")[0]):
                raise ValueError(f"docker_args: leave out {word.partition('=')[0]}: {reason}")
