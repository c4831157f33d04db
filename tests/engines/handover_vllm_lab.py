"""The shipped example of vLLM's prefill and decode, cut to one rank a side: prefill on node a, decode on node b.

The engines hand KV over with vllm-ascend's connector and Mooncake's real transfer engine, over TCP.
"""

import contextlib
import http.client
import json
import uuid
from pathlib import Path

from kvtierd_vllm.metrics import read_metrics

from kvtierd.workload.demo import free_ports
from tests.engines.connector_lab import (
    REQUEST_SECONDS,
    ConnectorLab,
    EngineClient,
    RequestError,
    Wanted,
    prompt,
)
from tests.engines.connector_load import BLOCKS
from tests.support.gateway_lab import wait_for_workers
from tests.support.nodes import from_toml, gateway_ports, merge

EXAMPLE = from_toml((Path(__file__).parents[2] / "examples" / "prefill-decode-a2.toml").read_text())
L1_BLOCKS = 48

_NODE_OF_ROLE = {"prefill": "a", "decode": "b"}
# The lab has its own hosts, weights, cards and ports, and no containers.
_REPLACED_KEYS = frozenset({"nodes", "model", "devices", "port", "runner", "image"})
_A2_POOL = {"placement": "engine", "protocol": "device_rdma"}  # as the example is planned on its hosts
_ONE_RANK = {"dp_size": 1, "tp_size": 1}


def new_prompt(blocks=BLOCKS):
    return prompt(uuid.uuid4().hex, blocks)


def scrape(engine):
    return read_metrics(engine.request("GET", "/metrics").decode())


def count_received_tokens(engine):
    return scrape(engine).prefill_l3_tokens


@contextlib.contextmanager
def hook(engine, name):
    (engine.hooks / name).touch()
    try:
        yield
    finally:
        (engine.hooks / name).unlink()


def judge(client, reference, tokens, fields):
    try:
        answer = client.ask(tokens, **fields)
    except RequestError as error:
        return "failed" if "HTTP 500" in str(error) else str(error)
    return "right" if reference.agrees(client.model, tokens, answer.tokens, answer.logprobs) else "wrong"


@contextlib.contextmanager
def busy(engine):
    """Takes the engine's only seat with a long answer."""
    body = {**engine.fields, "prompt": [3], "max_tokens": 4000, "ignore_eos": True, "stream": True}
    connection = http.client.HTTPConnection("127.0.0.1", engine.port, timeout=REQUEST_SECONDS)
    with contextlib.closing(connection):
        connection.request("POST", "/v1/completions", json.dumps(body), {"Content-Type": "application/json"})
        with connection.getresponse() as response:
            response.readline()
            yield


def _take_kv_port():
    """``MooncakeConnectorV2`` also listens on the next one."""
    ports = free_ports(3)  # in case the first is the last of its block
    return next(port for port in ports if port + 1 in ports)


def _cut_to_one_rank(name, engine, transfer, own, kind):
    """Returns an engine of the example with one rank and a small L1."""
    node = _NODE_OF_ROLE[engine["role"]]
    args = {option: 1 for option in engine["args"] if option.endswith("-parallel-size")}
    args["kv-transfer"] = {"prefill": _ONE_RANK, "decode": _ONE_RANK, "kv_port": _take_kv_port()}
    args["kv-transfer"] |= transfer
    args["num-gpu-blocks-override"] = L1_BLOCKS
    kept = {key: value for key, value in engine.items() if key not in _REPLACED_KEYS}
    settings = merge(kept, {"nodes": [node], "args": args})
    settings = merge(settings, own.get(engine["role"], {}))
    settings["args"].setdefault("enable-prefix-caching", None)  # removes the other labs' option
    if "layerwise_num_shared_buffers" in settings["args"]["kv-transfer"]:
        settings["args"]["num-gpu-blocks-override"] = None  # upstream refuses both together
    return Wanted(name, "async", node=node, kind=kind, settings=settings)


class VllmHandoverLab(ConnectorLab):
    """As in the example, each node has all engines in its settings, and a gateway. ``gateways`` has those by node.

    ``transfer`` is added to ``args.kv-transfer`` of both engines. ``by_role`` has further settings of each engine.
    ``kind`` is the model's.
    """

    def __init__(self, *settings, transfer=None, by_role=None, kind="", hosts=None):
        wanted = [
            _cut_to_one_rank(name, engine, transfer or {}, by_role or {}, kind)
            for name, engine in EXAMPLE["engine"].items()
        ]
        super().__init__(wanted, {"pool": _A2_POOL}, *settings, hosts=hosts)
        tables = {name: engine.node.read_settings()["engine"][name] for name, engine in self.engines.items()}
        fields = {"model": tables["decode"]["args"]["served-model-name"]}
        self.gateways = {}
        for name, node in self.cluster.nodes.items():
            ports = gateway_ports()
            node.configure({"engine": tables, "gateway": EXAMPLE["gateway"] | ports})
            self.gateways[name] = EngineClient(
                f"gateway on {name}", "async", self["decode"].model, ports["port"], fields=fields
            )

    def wait_ready(self):
        super().wait_ready()
        for node in self.cluster.nodes.values():
            wait_for_workers(node, len(self.engines))
