"""Weights that are switched during a start leave no block under the old keys."""

import contextlib

import pytest

from kvtierd.errors import KvtierError
from kvtierd.tools.load.stream import complete
from tests.e2e.model_files import write_model
from tests.support.nodes import RealNode
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.release, pytest.mark.timeout(240)]

WAIT_BEFORE_LOADING = """
import os, time
while os.path.exists(os.environ.get("HOLD", "")):
    time.sleep(0.05)
"""


def test_blocks_that_a_client_caused_while_no_daemon_ran_are_removed(tmp_path):
    write_model(tmp_path / "old")
    write_model(tmp_path / "new", tuned=True)
    link = tmp_path / "current"
    link.symlink_to("old")
    hold = tmp_path / "hold"
    hold.touch()
    (tmp_path / "sitecustomize.py").write_text(WAIT_BEFORE_LOADING)
    tiny = {"plugin": "refengine", "args": {"preset": "tiny"}}
    engines = {
        "ref": {**tiny, "model": tmp_path / "old"},
        "switched": {**tiny, "model": link, "env": {"PYTHONPATH": tmp_path, "HOLD": hold}},
    }
    prompts = []

    def ask(at_port, model):
        return complete("127.0.0.1", at_port, model=str(model), prompt=prompts[-1], max_tokens=16)

    def answer_from_the_other_engines_blocks():
        prompts.append(f"{len(prompts)} " + "the parties to this agreement " * 12)
        with contextlib.suppress(KvtierError, OSError):  # it may not listen yet
            ask(port, link)
            ask(port, link)  # gives the saves time
            answer = ask(node.engine_port, tmp_path / "old")
            return answer.usage["kvtier"]["l3_tokens"] and answer
        return None

    def only_it_starts(status):
        waiting = [(unit.name, bool(unit.pid)) for unit in status.units if unit.state != "ready"]
        return waiting == [("switched", True)]

    def events():
        return {event.kind: event.message for event in node.client.events()}

    with RealNode({"engine": engines}, wait=False) as node:
        port = node.port_of("switched")
        node.wait_for("the start to begin", only_it_starts)
        node.stop_daemon()
        link.unlink()
        link.symlink_to("new")
        hold.unlink()
        wrong = wait_until(answer_from_the_other_engines_blocks, 40, "the control: wrong blocks are loaded")

        node.start_daemon()
        node.wait_for("the daemon", lambda _: True)
        wait_until(lambda: "tier.healed" in events(), 60, lambda: f"{node.status().problems} {events()}")
        node.wait_ready()
        assert str(link / "model.safetensors") in events()["engine.weights-changed"]
        ask(port, link)
        healed = ask(node.engine_port, tmp_path / "old")
        assert (healed.usage["kvtier"]["l3_tokens"], healed.usage["kvtier"]["l1_tokens"]) == (0, 0)
        assert healed.text != wrong.text
