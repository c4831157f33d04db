"""[[engine]]: one inference engine of a host."""

from __future__ import annotations

import ipaddress
from typing import Annotated, Any, Literal, Self

from pydantic import AfterValidator, BeforeValidator, Field, model_validator

from kvtierd.quantities import parse_cpu_list
from kvtierd.settings.section import AbsolutePath, Duration, Port, RunnerSettings, Size, UnitName

MAX_NETWORKS = 64


def _check_network(text: str) -> str:
    try:
        ipaddress.ip_network(text, strict=False)
    except ValueError:
        raise ValueError("must be an IP address or a network, such as 10.1.0.0/16") from None
    return text


Network = Annotated[str, AfterValidator(_check_network)]


class EngineSettings(RunnerSettings):
    """[[engine]]: one inference engine on this host."""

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
    devices: tuple[Annotated[int, Field(ge=0, le=63)], ...] = Field(
        (), description="NPU devices (dies) that the engine uses", examples=[[0, 1]]
    )
    port: Port | None = Field(
        None, description="HTTP port of the engine; default: set by the driver", examples=[8113]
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
        """Raises ``ValueError`` for an invalid ``host`` or ``cpus``, a repeated device, or ``cann_home`` with docker."""
        try:
            ipaddress.ip_address(self.host)
        except ValueError:
            raise ValueError(f"host {self.host!r} is not an IP address") from None
        if len(set(self.devices)) != len(self.devices):
            raise ValueError("devices names one device twice")
        if self.cann_home and self.runner == "docker":
            raise ValueError(
                "cann_home is for engines on the host; remove it, since a container has its image's CANN"
            )
        if self.cpus not in {"auto", "all", "numa"}:
            parse_cpu_list(self.cpus)
        return self
