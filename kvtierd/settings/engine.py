"""[[engine]]: the table as it is written, and each inference engine that it stands for."""

import collections
import dataclasses
import functools
import ipaddress
from collections.abc import Iterable
from typing import Annotated, Any, Literal, Self

from pydantic import AfterValidator, BeforeValidator, Field, TypeAdapter, model_validator

from kvtierd.quantities import parse_cpu_list
from kvtierd.settings.section import AbsolutePath, Duration, Port, RunnerSettings, Size, UnitName

MAX_NETWORKS = 64
MAX_DEVICES = 64

Device = Annotated[int, Field(ge=0, le=MAX_DEVICES - 1)]


def _check_network(text: str) -> str:
    try:
        ipaddress.ip_network(text, strict=False)
    except ValueError:
        raise ValueError("must be an IP address or a network, such as 10.1.0.0/16") from None
    return text


Network = Annotated[str, AfterValidator(_check_network)]


@functools.cache
def _build_adapter(annotation: Any) -> TypeAdapter[Any]:
    return TypeAdapter(annotation)


def _is_list(value: object) -> bool:
    return isinstance(value, list | tuple)


def _list_repeated(numbers: Iterable[int]) -> list[int]:
    return [number for number, count in collections.Counter(numbers).items() if count > 1]


def _check_devices(value: Any) -> Any:
    """Validates one list of devices or several, by the value's shape: a union would report the errors of both."""
    if _is_list(value) and any(map(_is_list, value)):
        if not all(map(_is_list, value)):
            raise ValueError("it mixes numbers and lists; put each replica's devices in brackets")
        devices = _build_adapter(tuple[tuple[Device, ...], ...]).validate_python(value)
        if not all(devices):
            raise ValueError("one of its lists is empty; each replica needs a device")
        numbers = [number for replica in devices for number in replica]
    else:
        devices = _build_adapter(tuple[Device, ...]).validate_python(value)
        numbers = list(devices)
    if repeated := _list_repeated(numbers):
        raise ValueError(f"it names device {repeated[0]} twice")
    return devices


def _check_ports(value: Any) -> Any:
    """Validates one port or several, by the value's shape."""
    if not _is_list(value):
        return _build_adapter(Port | None).validate_python(value)
    ports = _build_adapter(tuple[Port, ...]).validate_python(value)
    if repeated := _list_repeated(ports):
        raise ValueError(f"it names port {repeated[0]} twice")
    return ports


class EngineSection(RunnerSettings):
    """[[engine]]: one inference engine on this host, or several equal ones."""

    name: UnitName = Field(description="name of the engine", examples=["qwen3"])
    plugin: str = Field(
        description="name of the engine driver", examples=["vllm-ascend", "sglang", "refengine"]
    )
    model: str = Field(
        "", description="model path or name, as the engine takes it", examples=["/data/weights/Qwen3-32B"]
    )
    weights_id: str | None = Field(
        None,
        pattern=r"^[ -~]{1,200}$",
        description="identity of the weights and adapters in the KV keys; default: a hash of their files",
        examples=["qwen3-32b-legal-v7"],
    )
    nodes: tuple[UnitName, ...] = Field(
        (),
        description="nodes that run the engine: each a replica, or one part if its args span hosts; default: every node"
        " that reads this file",
        examples=[["host-a"]],
    )
    devices: Annotated[
        tuple[Device, ...] | tuple[tuple[Device, ...], ...], BeforeValidator(_check_devices)
    ] = Field(
        (),
        description="NPU devices (dies) that the engine uses; with several lists, each is a replica named NAME-npuN,"
        " where N is its lowest device",
        examples=[[0, 1], [[0, 1], [2, 3]]],
    )
    base_device: Device | None = Field(
        None,
        description="lowest device of the replica that keeps the plain name and port; default: 0",
        examples=[4],
        exclude_if=lambda value: value is None,
    )
    port: Annotated[tuple[Port, ...] | Port | None, BeforeValidator(_check_ports)] = Field(
        None,
        description="HTTP port of the engine; default: set by the driver. A replica adds its lowest device, less"
        " base_device; or write a port for each list of devices",
        examples=[8113, [8113, 8114]],
    )
    host: str = Field(
        "127.0.0.1",
        description="address that the engine's HTTP server listens on; other nodes' gateways reach the engine through the"
        " door, unless you write a loopback address",
        examples=["127.0.0.1", "10.0.0.1"],
    )
    allow_from: tuple[Network, ...] = Field(
        (),
        max_length=MAX_NETWORKS,
        description="networks that may use the engine's own port although it is closed, as behind a gateway with a key;"
        " 127.0.0.1 stands for every account of this host",
        examples=[["10.1.0.0/16", "127.0.0.1"]],
        exclude_if=lambda value: not value,
    )
    user: str | None = Field(
        None,
        description="user that runs the engine; default: the user of kvtierd",
        examples=["kvtier-engine"],
    )
    api_key_file: AbsolutePath | None = Field(
        None,
        description="file with the API key that the engine is configured to require; kvtierd and the gateway send it",
        examples=["/etc/kvtierd/chat.key"],
    )
    group: UnitName | None = Field(
        None,
        description="name of a group of interchangeable engines; a rolling restart keeps one of them ready",
        examples=["chat"],
    )
    role: Literal["both", "prefill", "decode"] = Field(
        "both", description="role in prefill/decode disaggregation", examples=["both", "prefill"]
    )
    version: str | None = Field(
        None,
        pattern=r"^\d+(\.\d+)*[\w.+-]*$",
        description="version of the engine; default: as installed",
        examples=["0.13.0"],
    )
    l2: Size | None = Field(
        None,
        description="total host memory for the engine's own L2 cache",
        examples=["64GiB"],
    )
    l3_switch: bool = Field(
        False,
        description="allow detaching and attaching L3 at run time (kvtierctl l3); for SGLang this sets an admin key",
        examples=[True],
    )
    shm_size: str = Field(
        "500g", description="size of the container's /dev/shm (runner = docker)", examples=["500g"]
    )
    python: AbsolutePath | None = Field(
        None,
        description="Python interpreter of the engine; default: [meta] python",
        examples=["/usr/bin/python3"],
    )
    cann_home: AbsolutePath | None = Field(
        None,
        description="directory of the engine's CANN toolkit (runner = host); default: the host's newest",
        examples=["/usr/local/Ascend/cann-8.5.0"],
    )
    cpus: str = Field(
        "auto",
        description="CPU affinity: auto or all (no limit), numa (the NUMA nodes of its devices), or a CPU list",
        examples=["auto", "numa", "0-23,96-119"],
    )
    nice: int = Field(
        0, ge=-20, le=19, description="scheduling priority: -20 is the highest, 19 the lowest", examples=[5]
    )
    memory_max: Size | None = Field(
        None,
        description="limit on host memory, excluding hugepages, above which the kernel kills the engine; needs"
        " systemd or docker",
        examples=["256GiB"],
    )
    args: dict[str, Any] = Field(
        default_factory=dict,
        description="command-line options of the engine, by name",
        examples=[{"max-model-len": 32768}],
    )
    ready_within: Duration | None = Field(
        None,
        gt=0,
        description="a start fails after this time without progress, or after four times this time in total; default:"
        " set by the driver",
        examples=["30m"],
    )
    idle_probe: Annotated[Duration, BeforeValidator(lambda value: "0s" if value == "off" else value)] = Field(
        20.0,
        description="time without progress after which one token is requested to detect a hang; off: never, for"
        " engines that bill or log each request",
        examples=["5m", "off"],
    )
    env: dict[str, str] = Field(
        default_factory=dict,
        description="environment variables in addition to those that kvtierd sets",
        examples=[{"HCCL_BUFFSIZE": "1024"}],
    )

    @property
    def has_host(self) -> bool:
        """Whether the operator has written ``host``."""
        return "host" in self.model_fields_set

    @model_validator(mode="after")
    def _check_placement(self) -> Self:
        """Raises ``ValueError`` for an invalid ``host`` or ``cpus``, or ``cann_home`` with docker."""
        try:
            ipaddress.ip_address(self.host)
        except ValueError:
            raise ValueError(f"host {self.host!r} is not an IP address") from None
        if self.cann_home and self.runner == "docker":
            raise ValueError(
                "cann_home is for engines on the host; remove it, since a container has its image's CANN"
            )
        if self.cpus not in {"auto", "all", "numa"}:
            parse_cpu_list(self.cpus)
        return self


@dataclasses.dataclass(frozen=True, slots=True)
class ReplicaOrigin:
    """The table with several lists of devices that an engine was made from.

    Attributes:
        has_base_device: The operator has written ``base_device``.
        port_offset: The engine's lowest device, less the base device.
    """

    table_name: str
    has_base_device: bool
    port_offset: int


class EngineSettings(EngineSection):
    """One engine: a table with one list of devices, or one replica of a table with several."""

    devices: tuple[Device, ...] = ()
    port: Port | None = None
    origin: ReplicaOrigin | None = Field(None, exclude=True)

    @property
    def table_name(self) -> str:
        """The name of its ``[[engine]]``, by which a drop-in changes it."""
        return self.origin.table_name if self.origin else self.name

    def resolve_port(self, default_port: int) -> int:
        """Returns its HTTP port. ``default_port`` is its driver's."""
        offset = self.origin.port_offset if self.origin else 0
        return self.port or default_port + offset
