"""Sets up the transfer backend ``ascend``, over which prefill engines hand their KV to decode engines."""

from typing import Final

from kvtierd.plugin_api import EngineContext, PrefillEngine, Remarks
from kvtierd_sglang.flags import SglangOptions

STORE_URL: Final = "ASCEND_MF_STORE_URL"
STORE_PURPOSE: Final = "store of prefill and decode"
STORE_PORT: Final = 24667


def transfer_env(
    context: EngineContext, options: SglangOptions, ports: dict[str, int], remarks: Remarks
) -> dict[str, str]:
    """Returns the transfer backend's variables, which the operator's own override.

    Does nothing for role "both", or a backend other than ``ascend``.

    Adds the store's port to ``ports`` where it listens. Refuses a decode engine that knows no store.

    SGLang wants the address of one store of MemFabric, which the first prefill engine runs. Restarts need no order for
    it: from MemFabric 1.1.3 on nobody connects to that store, and older ranks go on without it until it is back.
    """
    if context.role == "both" or options.flags.get("disaggregation-transfer-backend", "ascend") != "ascend":
        return {}
    # SGLang's default is SDMA; its guide has A2 use RDMA.
    env = {"ASCEND_MF_TRANSFER_PROTOCOL": "device_rdma"} if context.series.endswith("A2") else {}
    first = context.first_prefill
    if first is None and context.role == "prefill":
        first = PrefillEngine(name=context.name, node=context.node)
    if STORE_URL in context.env:
        return env
    if first is None:
        remarks.refuse(
            "engine.no-store",
            "a decode engine needs the address of its prefill engine's store, and the settings have no prefill engine",
            f'write {STORE_URL} = "tcp://PREFILL_HOST:{STORE_PORT}" under [engine.env], here and on the prefill engine',
        )
        return env
    if (first.name, first.node) == (context.name, context.node):
        ports[STORE_PURPOSE] = STORE_PORT
    host = f"[{first.address}]" if ":" in first.address else first.address
    return env | {STORE_URL: first.env.get(STORE_URL, f"tcp://{host}:{STORE_PORT}")}
