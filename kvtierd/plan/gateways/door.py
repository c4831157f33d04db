"""Plans the door, through which other nodes' gateways reach this node's engines and ask for choices."""

import json
import math

from kvtierd.plan.model import FileSpec, HttpProbe, Readiness, RestartPolicy, StopPolicy, UnitSpec
from kvtierd.plan.network.addresses import LOOPBACK, node_address
from kvtierd.plan.node_context import NodeContext
from kvtierd.plan.units import DOOR_ID, FATAL_EXITS
from kvtierd.settings import GatewaySettings
from kvtierd.settings.gateway import DEFAULT_DOOR_PORT

DEFAULT_PROBE_PORT = 5503
# 720 tries, 5 s apart, are about an hour.
SERVER_RESTARTS = RestartPolicy(first_seconds=0.1, longest_seconds=5, limit=720, fatal_exit_codes=FATAL_EXITS)


def plan_readiness(probe: HttpProbe) -> Readiness:
    """Returns that of a gateway or a door."""
    return Readiness(probes=(probe,), interval_seconds=0.1, liveness_seconds=10, kill_when_hung=True)


def plan_door(node: NodeContext, settings: GatewaySettings, directory: str) -> tuple[UnitSpec, FileSpec]:
    """Claims its ports. The first of the unit's is that for the gateways."""
    address = node_address(node.settings.cluster, node.name)
    purpose = "other nodes' gateways"
    setting = "[gateway] door_port"
    if settings.door_port:
        port = node.ports.claim(settings.door_port, DOOR_ID, purpose, address=address, setting=setting)
    else:
        # The nodes tell each other their ports, so a program that has this one does not stop an upgrade.
        port = node.ports.claim_default(
            DEFAULT_DOOR_PORT, DOOR_ID, purpose, setting=setting, avoid=set(), address=address
        )
    probe_port = node.ports.claim_default(DEFAULT_PROBE_PORT, DOOR_ID, "health", setting="", avoid=set())
    options = {
        "host": address,
        "port": port,
        "probe_port": probe_port,
        "directory": directory,
        "policy": settings.policy,
        "max_body_bytes": settings.max_body,
        "request_seconds": math.ceil(settings.request_timeout),
    }
    file = FileSpec(path=f"{directory}/door.json", content=json.dumps({"door": options}, indent=2) + "\n")
    unit = UnitSpec(
        id=DOOR_ID,
        kind="door",
        name="main",
        argv=(node.toolchain.python, "-I", "-u", "-m", "kvtierd.gateway.run_smg", file.path),
        env=dict(node.toolchain.base_env),
        user=settings.user,
        files=(file.path,),
        ports=(port, probe_port),
        readiness=plan_readiness(HttpProbe(url=f"http://{LOOPBACK}:{probe_port}/liveness")),
        restart=SERVER_RESTARTS,
        stop=StopPolicy(timeout_seconds=30),
        restarts_in_place=True,
    )
    return unit, file
