"""Mistakes that leave every unit ready, on a real node with the real gateway and a client that counts."""

import collections
import json

import pytest

from tests.support.cluster_lab import ENGINE
from tests.support.demo_node import kvtierctl
from tests.support.gateway_clients import Load, ask, errors, reference_texts
from tests.support.gateway_lab import GatewayNode
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(400)]

WAIT = ("--wait", "--window", "3", "--warmup", "0", "--min-requests", "2", "--max-ttft-ratio", "100")


@pytest.fixture(scope="module")
def node():
    with GatewayNode(engine=ENGINE, count=1) as node:
        yield node


@pytest.fixture
def load(node):
    """Clients that are being served, and that are served again at the end."""
    with Load(node.url, reference_texts(node.engines["ref"]), clients=1, pause_seconds=0.2) as load:
        wait_until_served(node, load)
        yield load
        wait_until_served(node, load)


def row_of(node, model="refengine"):
    return next((row for row in node.status().models if row.model == model), None)


def served(row):
    return row.requests - sum(failures.requests for failures in row.failures) if row else 0


def wait_until_served(node, load):
    def is_served():
        is_answered = len(load.answers) >= 30 and not errors(load.answers[-30:])
        return is_answered and served(row_of(node)) >= 10 and not node.status().problems

    wait_until(is_served, what=node.describe, limit_seconds=120)


def write_key(node, name):
    file = node.directory / name
    file.write_text(name * 20)
    file.chmod(0o600)
    return str(file)


def has_proved_good(node):
    return json.loads(kvtierctl(node, "rollback", "--list", "--json"))["in_force"] is not None


def test_the_figures_are_the_clients_own_and_no_made_up_name_gets_a_row(node):
    wait_until(lambda: row_of(node) and row_of(node).source == "gateway", what="the gateway is scraped")
    answers = [ask(node.url, "a short prompt") for _ in range(6)]
    answers += [ask(node.url, "too long " * 9000) for _ in range(2)]
    answers += [ask(node.url, "a short prompt", model=f"made-up-{number}") for number in range(3)]
    assert collections.Counter(answer.status for answer in answers) == {200: 6, 400: 2, 404: 3}

    def figures():
        rows = node.status().models
        return {row.model: (row.requests, {f.status: f.requests for f in row.failures}) for row in rows}

    wait_until(lambda: figures() == {"refengine": (8, {"400": 2}), "": (3, {"404": 3})}, what=figures)

    def ask_and_read_ttft():
        """The TTFT is the engine's, whose first scrape may have come after the requests above."""
        answers.append(ask(node.url, "a short prompt"))
        return row_of(node).ttft_p50_seconds

    assert wait_until(ask_and_read_ttft, what="a TTFT") <= max(answer.seconds for answer in answers) * 3
    assert "2 with 400" in kvtierctl(node, "status")
    assert "2 with 400" in kvtierctl(node, "status", "--cluster")


def test_the_safe_command_does_not_apply_a_file_that_is_cut_off(node, load):
    good = node.settings.read_text()
    engine_pid = node.pid("engine-ref")
    node.configure({"engine": {"ref": None}})

    output = kvtierctl(node, "apply", *WAIT, "--rollback", code=1)

    print(output)
    assert "refengine LOSES ITS LAST ENGINE" in output
    assert "verdict: bad" in output
    assert (node.settings.read_text(), node.pid("engine-ref")) == (good, engine_pid)
    assert not errors(load.answers)


def test_a_typo_in_the_served_name_is_an_outage_that_the_first_advice_ends(node, load):
    node.configure({"engine": {"ref": {"model": "refengnie"}}})
    kvtierctl(node, "apply")  # a script gets no question

    wait_until(lambda: any(outage.status == "404" for outage in node.status().outages), 100, node.describe)

    output = kvtierctl(node, "status", code=1)
    print(output)
    assert load.answers[-1].status == 404
    assert "kvtierctl rollback" in node.status().problems[0]
    wait_until(lambda: not has_proved_good(node), what="the settings no longer count as good")
    kvtierctl(node, "rollback", "--last-good", "--wait")


def test_a_new_key_is_taken_back_but_a_replaced_one_is_only_a_problem(node, load):
    good = node.settings.read_text()
    node.configure({"gateway": {"api_key_file": write_key(node, "first")}})
    assert "clients of refengine get 401" in kvtierctl(node, "apply", *WAIT, "--rollback", code=1)
    assert node.settings.read_text() == good

    load.headers = {"Authorization": f"Bearer {'first' * 20}"}
    node.configure({"gateway": {"api_key_file": write_key(node, "first")}})
    kvtierctl(node, "apply", "--wait", "--window", "0")
    load.wait_for_more(60)
    wait_until_served(node, load)
    node.configure({"gateway": {"api_key_file": write_key(node, "second")}})
    replaced = node.settings.read_text()
    result = node.kvtierctl("apply", *WAIT, "--rollback")

    assert "give them the key" in " ".join(result.stderr.split())
    wait_until(lambda: any(outage.status == "401" for outage in node.status().outages), 100, node.describe)
    assert node.settings.read_text() == replaced
    assert has_proved_good(node), "so that no boot returns to the old key"
    kvtierctl(node, "rollback", "--wait")
