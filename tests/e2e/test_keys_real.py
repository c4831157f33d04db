"""Engines of one real pool share blocks only if their weights are equal. The reference engine loads its files."""

import os
import shutil
import signal

import pytest

from kvtierd.tools.load.stream import complete
from tests.e2e.model_files import write_model
from tests.support.demo_node import kvtierctl
from tests.support.nodes import RealNode
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.real, pytest.mark.timeout(180)]


def engine(model):
    return {"plugin": "refengine", "model": model, "args": {"preset": "tiny", "prefix-cache": "off"}}


def test_blocks_are_shared_by_weights_not_by_path(tmp_path):
    models = {
        "ref": tmp_path / "legal/checkpoint-500",
        "medical": tmp_path / "medical/checkpoint-500",
        "copy": tmp_path / "elsewhere/legal-final",
    }
    write_model(models["ref"])
    write_model(models["medical"], tuned=True)
    shutil.copytree(models["ref"], models["copy"])
    engines = {name: engine(model) for name, model in models.items()}
    node = RealNode({"engine": engines, "policy": {"prove_hits": False}})  # a proof needs the prefix cache

    def ask(name):
        """The text, and whether the pool served any of the prompt. Clients use the model's path as its name."""
        prompt = "the parties to this agreement " * 12
        answer = complete(
            "127.0.0.1", node.port_of(name), model=str(models[name]), prompt=prompt, max_tokens=16
        )
        return answer.text, answer.usage["kvtier"]["l3_tokens"] > 0

    def stored(name):
        return wait_until(lambda: (found := ask(name))[1] and found[0], what=f"blocks of {name} in the pool")

    with node:
        legal = stored("ref")
        assert ask("copy") == (legal, True)
        medical, hit = ask("medical")
        assert (medical != legal, hit) == (True, False)
        assert stored("medical") == medical

        write_model(models["ref"], tuned=True)
        node.stop_daemon()
        node.start_daemon()

        def has_only_stale_weights(status):
            is_ready = all(unit.state == "ready" for unit in status.units)
            return is_ready and [each.code for each in status.problem_records] == ["engine.stale-weights"]

        status = node.wait_for("the overwritten weights to be named", has_only_stale_weights)
        assert [(u.name, u.stale, u.restarts) for u in status.units if u.stale or u.restarts] == []
        assert ask("ref") == (legal, True)  # it keeps the keys of the weights that it has loaded
        node.restart_engine()
        assert ask("ref") == (medical, True)
        assert node.notes() == []


def test_no_start_brings_other_weights_under_the_same_weights_id(tmp_path):
    write_model(tmp_path / "v1")
    write_model(tmp_path / "v2", tuned=True)
    link = tmp_path / "current"
    link.symlink_to("v1")
    node = RealNode({"engine": {"ref": engine(link) | {"weights_id": "1"}}, "policy": {"prove_hits": False}})

    def ask():
        prompt = "the parties to this agreement " * 12
        answer = complete("127.0.0.1", node.port_of("ref"), model=str(link), prompt=prompt, max_tokens=16)
        return answer.text, answer.usage["kvtier"]["l3_tokens"] > 0

    def engine_pid():
        return next(unit.pid for unit in node.status().units if unit.name == "ref" and unit.state == "ready")

    with node:
        old_hit = wait_until(lambda: (found := ask())[1] and found, what="blocks in the pool")
        link.unlink()
        link.symlink_to("v2")  # as a rollback on another host of a shared mount does

        crashed = engine_pid()
        os.kill(crashed, signal.SIGKILL)
        node.wait_for("the next run", lambda status: all(unit.pid != crashed for unit in status.units))
        node.wait_ready()
        assert ask() == old_hit

        refused = node.kvtierctl("restart", "ref", "--wait")
        assert (refused.returncode, "--ignore-halt" in refused.stderr) == (1, True)
        assert ask() == old_hit

        node.configure({"engine": {"ref": {"args": {"drain": "3s"}}}})
        applied = node.kvtierctl("apply", "--wait", "--window", "0")
        assert applied.returncode != 0
        assert "--ignore-halt" in kvtierctl(node, "why", "ref")
        node.wait_ready()
        assert ask() == old_hit

        kvtierctl(node, "restart", "ref", "--wait", "--ignore-halt")
        mixed_text, is_hit = ask()
        node.configure({"engine": {"ref": {"weights_id": "2"}}})
        kvtierctl(node, "apply", "--wait", "--window", "0")
        new_text, is_new_hit = ask()
        assert (is_hit, is_new_hit) == (True, False)
        assert mixed_text != new_text, "the control: the old weights' blocks give a wrong answer"
