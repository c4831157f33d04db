"""A reference engine on a real pool, without a daemon."""

import json
import urllib.error
import urllib.request
from importlib import resources
from typing import Any

from kvtierd_refengine.plugin import RefengineDriver

from kvtierd.plan.engine import EngineContext
from kvtierd.plan.inventory import Inventory
from kvtierd.plan.model import HttpProbe
from kvtierd.workload.demo import free_ports
from tests.support.real_tier import RealTier, Unit
from tests.support.waiting import wait_until

TEXT = (resources.files("kvtierd") / "data" / "alice_in_wonderland.txt").read_text(encoding="ascii")
DRIVER = RefengineDriver()
BLOCK = 64
# The tiny model: 2 layers x (keys, values) x 2 heads x 64 tokens x 16 numbers x 4 bytes, and the header.
OBJECT_BYTES = 2 * 2 * 2 * BLOCK * 16 * 4 + 128


class Engine:
    """An engine launched as its driver says, in the emulation."""

    def __init__(self, tier: RealTier, *, wait: bool = True, **args: Any) -> None:
        (self.port,) = free_ports(1)
        conf = tier.write_local_conf(f"engine-{self.port}", dram="0", max_dram=tier.max_dram)
        self.context = EngineContext(
            name="ref",
            node="test",
            series="emulated",
            model="refengine",
            port=self.port,
            python=tier.python,
            args={"preset": "tiny", "l3_init_deadline": "5s", "stats_interval": "500ms"} | args,
            local_conf_path=str(conf),
            meta_service_url="",
            config_store_url="",
            pool_placement="standalone",
            work_dir=str(tier.work),
            inventory=Inventory(hostname="test", memory_total_bytes=1, memory_available_bytes=1),
        )
        launch = DRIVER.launch(self.context)
        assert launch.refusals == ()
        self.unit: Unit = tier.spawn("engine", list(launch.argv), launch.env)
        (self.probe,) = launch.readiness.probes
        if wait:
            wait_until(self.ready, 40, "the engine is ready")

    def ready(self) -> bool:
        """As the supervisor probes it."""
        assert self.unit.alive, self.unit.output()[-3000:]
        assert isinstance(self.probe, HttpProbe)
        try:
            with urllib.request.urlopen(self.probe.url, timeout=2) as answer:
                return (self.probe.body_contains or "") in answer.read().decode()
        except urllib.error.URLError, OSError:
            return False

    def get(self, path: str) -> str:
        with urllib.request.urlopen(f"http://127.0.0.1:{self.port}{path}", timeout=10) as answer:
            return str(answer.read().decode())

    def post(self, path: str, body: dict[str, Any]) -> Any:
        request = urllib.request.Request(f"http://127.0.0.1:{self.port}{path}", json.dumps(body).encode())
        with urllib.request.urlopen(request, timeout=60) as answer:
            return json.load(answer)

    def ask(self, number: int = 0, length: int = 2000, max_tokens: int = 24) -> Any:
        """Asks about the text from a place of its own: the answer with ``usage`` moved to the top."""
        prompt = TEXT[number * length : (number + 1) * length]
        answer = self.post(
            "/v1/completions", {"prompt": prompt, "max_tokens": max_tokens, "ignore_eos": True}
        )
        return {"text": answer["choices"][0]["text"], **answer["usage"]["kvtier"]}

    @property
    def l3(self) -> dict[str, Any]:
        state: dict[str, Any] = json.loads(self.get("/health"))["l3"]
        return state

    def metric(self, name: str, label: str = "") -> float:
        lines = [x for x in self.get("/metrics").splitlines() if x.startswith(f"{name}{{") and label in x]
        return sum(float(line.rpartition(" ")[2]) for line in lines)

    def await_saved(self, blocks: int) -> None:
        wait_until(
            lambda: self.metric("refengine:l3_saved_blocks_total") >= blocks,
            what=f"{blocks} blocks are saved",
        )
