"""The SGLang guide's deployment: a prefill engine with the pool and a decode engine, behind the gateway.

The engines hand KV over with MemFabric's real transfer engine, over the emulated driver.
"""

from kvtierd.workload.demo import free_ports
from tests.engines.connector_lab import ConnectorLab, EngineClient, Wanted
from tests.support.gateway_lab import wait_for_workers
from tests.support.nodes import merge

MODEL_NAME = "tiny"


class HandoverLab(ConnectorLab):
    """``gateway`` is asked like an engine."""

    def __init__(self, *settings):
        store_port, bootstrap_port, gateway_port = free_ports(3)
        both = {
            "args": {"served-model-name": MODEL_NAME},
            "env": {
                "ASCEND_MF_TRANSFER_PROTOCOL": "device_rdma",
                "ASCEND_MF_STORE_URL": f"tcp://127.0.0.1:{store_port}",
            },
        }
        own = {"prefill": {"args": {"disaggregation-bootstrap-port": bootstrap_port}}, "decode": {}}
        wanted = [Wanted(role, "sglang", settings=merge(both, {"role": role, **own[role]})) for role in own]
        super().__init__(wanted, {"gateway": {"port": gateway_port}}, *settings)
        self.gateway = EngineClient(
            "gateway", "sglang", self["prefill"].model, gateway_port, fields={"model": MODEL_NAME}
        )

    def wait_ready(self):
        super().wait_ready()
        wait_for_workers(self.node, 2)
