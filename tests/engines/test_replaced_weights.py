"""SGLang's weights are replaced through its API while another engine with the old weights shares the pool."""

import json
import uuid

import pytest

from kvtierd.base.secrets.files import read_secret
from tests.engines.connector_lab import POLL_SECONDS, ConnectorLab, Wanted, prompt
from tests.engines.connector_load import ask_right, stored_prompt
from tests.support.demo_node import kvtierctl
from tests.support.environments import make_model
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.release, pytest.mark.timeout(1500)]

HEALING_SECONDS = 180


def test_the_engine_leaves_the_pool_and_the_other_is_healed_once(reference):
    wanted = [Wanted("updated", "sglang", settings={"l3_switch": True}), Wanted("other", "sglang")]
    with ConnectorLab(wanted, {"policy": {"dry_run": True}}) as lab:
        updated, other = lab.engines.values()
        new_model = make_model(lab.cluster.memory / "new", seed=1)
        key = read_secret(updated.planned.talk.l3_detach[0].bearer_file)
        old_prompt = stored_prompt(other, reference)
        new_prompt = prompt(uuid.uuid4().hex)
        pids = (updated.unit.pid, other.unit.pid)

        def is_right(engine, model, tokens):
            answer = engine.ask(tokens)
            return reference.agrees(model, tokens, answer.tokens, answer.logprobs)

        def count_events(kind):
            return sum(event.kind == kind for event in lab.node.client.events(last=1000))

        def is_settled():
            problems = lab.node.status().problems
            return len(problems) == 1 and "It runs without L3" in problems[0]

        body = {"model_path": str(new_model)}
        answer = updated.request(
            "POST", "/update_weights_from_disk", body, {"Authorization": f"Bearer {key}"}
        )
        assert json.loads(answer)["success"]

        # The control: while the policy only reports, each engine gets the other's blocks.
        assert is_right(updated, new_model, new_prompt)
        assert not is_right(updated, new_model, old_prompt)
        wait_until(lambda: count_events("engine.weights-changed"), 60, lab.node.describe)
        wait_until(
            lambda: b"\nsglang:backuped_tokens_total" in updated.request("GET", "/metrics"), 60, "the save"
        )
        assert not is_right(other, other.model, new_prompt)
        print(lab.node.kvtierctl("status").stdout)

        lab.node.configure({"policy": {"dry_run": False}})
        kvtierctl(lab.node, "reload")
        wait_until(is_settled, HEALING_SECONDS, lab.node.describe, POLL_SECONDS)

        assert is_right(updated, new_model, old_prompt)
        assert is_right(other, other.model, new_prompt)
        ask_right(other, reference, new_prompt)
        stored_prompt(other, reference)  # the pool serves again
        assert "were replaced" in lab.node.kvtierctl("l3", "attach", "updated").stderr
        assert (count_events("engine.weights-changed"), count_events("tier.healed")) == (1, 1)
        assert (updated.unit.pid, other.unit.pid) == pids, "a flush is enough for both"
        print(lab.node.kvtierctl("status").stdout)
