"""Engines of one real pool share blocks only if their weights are equal. The reference engine loads its files."""

import shutil

import pytest

from kvtierd.tools.load.stream import complete
from tests.e2e.model_files import write_model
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
