"""The daemon's reason for an engine's end. A script prints what the engine would, and ends as it does.

It crashes at once, so the daemon begins to follow its output too late.
"""

import sys

import pytest

from tests.support.nodes import RealNode
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(120)]
ADVICE = (
    "ValueError: To serve at least one request with the model's max seq len "
    + "and so on " * 40
    + "lower it."
)
ENGINE = f"""#!{sys.executable}
import os, sys
name, core = os.environ.get("CRASH"), "(EngineCore pid=1) ERROR 01-02 03:04:05 [core.py:1] "
if name == "flood":
    print(core + "EngineCore encountered a fatal error.")
    print(core + "RuntimeError: ACL stream synchronize failed, error code:507035")
    print("(APIServer pid=2) ERROR 01-02 03:04:05 [a.py:1] OSError: a request\\n" * 20000, flush=True)
elif name == "advice":
    print(core + "EngineCore failed to start.", core + {ADVICE!r}, sep="\\n")
    sys.exit(1)
elif name == "sglang":
    print("[2026-01-02 03:04:05 TP0] Scheduler hit an exception: Traceback", flush=True)
    print("RuntimeError: NPU out of memory", flush=True)
    os.kill(os.getpid(), 9)
"""


def test_the_first_error_is_the_reason(tmp_path):
    (python := tmp_path / "python3").write_text(ENGINE)
    python.chmod(0o755)
    plugins = {"flood": "vllm-ascend", "advice": "vllm-ascend", "sglang": "sglang"}
    engines = {
        name: {
            "plugin": plugin,
            "model": "m",
            "python": python,
            "devices": [device],
            "args": {"l3": "off"},
            "env": {"CRASH": name},
        }
        for device, (name, plugin) in enumerate(plugins.items())
    }
    node = RealNode({"engine": engines}, wait=False)

    def first_ends():
        ends = [e for e in reversed(list(node.client.events())) if e.kind in {"backoff", "failed"}]
        found = {e.unit.removeprefix("kvtier-engine-"): (e.kind, e.message) for e in ends}
        return found if len(found) == 3 else None

    with node:
        ends = wait_until(first_ends, 90)
    assert (ends["flood"][0], "error code:507035" in ends["flood"][1]) == ("backoff", True)
    assert (ends["advice"][0], ADVICE.rstrip(".") in ends["advice"][1]) == ("failed", True)
    assert (ends["sglang"][0], "RuntimeError: NPU out of memory" in ends["sglang"][1]) == ("backoff", True)
    assert "killed by" not in ends["sglang"][1]
