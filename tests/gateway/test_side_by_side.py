"""One change of several models on a real node: one engine tries it, and then the models restart side by side."""

import time

import pytest

from tests.gateway.faulty_plugin import PLUGIN, ModelsNode
from tests.support.demo_node import kvtierctl
from tests.support.gateway_clients import errors
from tests.support.real_tier import install_plugin
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(300)]

MODELS = ("chat", "code", "math")
QUIET_SECONDS = 4.0  # longer than the drain and the stop of an engine that would not wait


@pytest.fixture
def node(tmp_path, monkeypatch):
    install_plugin(tmp_path, "faulty", PLUGIN)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with ModelsNode(MODELS, replicas=2) as running:
        yield running


def engine_pids(node):
    return {unit.name: unit.pid for unit in node.status().units if unit.kind == "engine"}


def restarted_since(node, pids):
    return [name for name, pid in engine_pids(node).items() if pid != pids[name]]


def wait_until_done(node):
    def is_done():
        return all(unit.state == "ready" and not unit.stale for unit in node.status().units)

    wait_until(is_done, 60, node.describe)


def test_the_models_restart_side_by_side_once_one_engine_is_ready(node, tmp_path):
    def finish_load(engine):
        (tmp_path / str(node.port_of(engine))).touch()

    pids = engine_pids(node)
    with node.clients() as answers:
        node.write_env({"LOADED_DIR": tmp_path})
        kvtierctl(node, "apply")
        wait_until(lambda: node.engines_in("starting"), 60, node.describe)
        time.sleep(QUIET_SECONDS)
        (first,) = restarted_since(node, pids)

        finish_load(first)
        wait_until(lambda: len(node.engines_in("starting")) == len(MODELS), 60, node.describe)
        time.sleep(QUIET_SECONDS)
        assert sorted(node.model_of[name] for name in node.engines_in("starting")) == sorted(MODELS)

        for engine in node.engines:
            finish_load(engine)
        wait_until_done(node)
    assert errors(answers) == []


def test_a_bad_change_reaches_one_engine_although_another_change_has_passed(node):
    with node.clients() as answers:
        node.write_env({"HARMLESS": "1"}, ["chat"])
        kvtierctl(node, "apply")
        wait_until_done(node)

        pids = engine_pids(node)
        node.write_env({"HARMLESS": "1", "CRASH": "1"}, ["code", "math"])
        kvtierctl(node, "apply")
        wait_until(
            lambda: any(e.kind == "engine.change-halted" for e in node.client.events()), 60, node.describe
        )
        time.sleep(QUIET_SECONDS)
        assert len(restarted_since(node, pids)) == 1
    assert errors(answers) == []
