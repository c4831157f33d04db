"""The pure list of workers: examples, and what holds for any history of the engines."""

import dataclasses
import random

import pytest

from kvtierd.gateway.workers import (
    ADOPTED_SECONDS,
    Confirmation,
    EngineEntry,
    WorkerReport,
    choose_workers,
    next_engine_entry,
    worker_state,
)
from kvtierd.plan.gateway import Worker
from kvtierd.plan.network.addresses import allowed_engine_hosts
from kvtierd.settings import Settings
from kvtierd.units.unit_state import UnitState
from kvtierd.units.views import UnitView


def worker(name, **fields):
    return Worker(**{"id": name, "url": f"http://{name}:1", "model": "m"} | fields)


def listed(name, **fields):
    return EngineEntry(name, "1", worker(name, **fields), "in", role=fields.get("role", "both"))


def view(state, instance="1", *, serving=False):
    pid = None if state in {"stopped", "backoff"} else 1
    return UnitView(
        "a",
        "engine",
        "a",
        UnitState(state),
        "",
        pid,
        0.0,
        0,
        None,
        (),
        False,
        instance,
        None,
        serving=serving,
    )


def ids(*engines, **options):
    return [w.id for w in choose_workers({"here": WorkerReport(engines)}, "here", "m", {}, **options)[0]]


# event -> the unit's state, whether it serves, whether it must be out
EVENTS = {
    "new instance": ("starting", False, True),
    "proven": ("ready", True, False),
    "pool lost": ("degraded", True, False),
    "probe missed": ("degraded", False, False),
    "adopted": ("starting", False, False),
    "hung": ("degraded", False, True),
    "drain": ("ready", True, True),
    "stop": ("stopping", False, True),
    "crash": ("backoff", False, True),
}


@pytest.mark.parametrize("seed", range(20))
def test_any_history(seed):
    rng, disaggregated = random.Random(seed), bool(seed % 2)
    roles = {name: rng.choice(["prefill", "decode"]) if disaggregated else "both" for name in "abcd"}
    instances, entries, answering, healthy = dict.fromkeys(roles, 0), {}, set(), set()
    for _ in range(200):
        name, event = rng.choice("abcd"), rng.choice(list(EVENTS))
        state, serving, out = EVENTS[event]
        instances[name] += event == "new instance"
        if out:
            answering.discard(name)
        if out or event == "probe missed":
            healthy.discard(name)
        elif serving:
            answering.add(name)
            healthy.add(name)
        entries[name] = next_engine_entry(
            view(state, str(instances[name]), serving=serving),
            worker(name, id=f"{name}{instances[name]}", role=roles[name]),
            entries.get(name),
            daemon_uptime_seconds=1,
            draining=event == "drain",
            unfit="it is hung" if event == "hung" else "",
        )
        found = ids(*rng.sample(list(entries.values()), len(entries)), disaggregated=disaggregated)
        names = {worker_id[0] for worker_id in found}
        assert found == sorted(f"{n}{instances[n]}" for n in names)
        assert healthy <= names <= answering
        assert {roles[n] for n in names} == {roles[n] for n in answering}
        assert not {roles[n] for n in names - healthy} & {roles[n] for n in healthy}
        assert all(entries[n].reason for n in entries.keys() - names)


@pytest.mark.parametrize("planned", [worker("moved"), "its model has changed"])
def test_a_new_plan_does_not_change_a_running_worker(planned):
    assert next_engine_entry(
        view("ready", serving=True), planned, listed("a"), daemon_uptime_seconds=0
    ) == listed("a")


def test_an_adopted_engine_that_is_not_proven_in_time_is_only_a_fallback():
    entry = next_engine_entry(
        view("starting"), worker("a"), listed("a"), daemon_uptime_seconds=ADOPTED_SECONDS + 1
    )
    assert (ids(entry), ids(entry, listed("b"))) == (["a"], ["b"])


@pytest.mark.parametrize(
    "odd",
    [
        {"model": "other"}, {"role": "decode"}, {"local_only": True}, {"url": "http://a:1"}, {"url": "https://A:01"},
        {"url": "http://elsewhere:1"}, {"url": "http://127.0.0.1:1"},
    ],
)  # fmt: skip
def test_a_worker_that_does_not_fit_is_excluded(odd):
    report = WorkerReport((listed("a", id="peer/a"), listed("b", id="peer/b", **odd)))
    workers, excluded = choose_workers({"peer": report}, "here", "m", {"peer": {"a", "b"}})
    assert (workers, list(excluded)) == ([worker("a", id="peer/a")], ["peer/b"])


def test_the_addresses_that_the_settings_allow_each_node():
    peers = [
        {"name": name, "address": f"10.0.0.{n}", "witness": name == "w"} for n, name in enumerate("abw", 1)
    ]
    hosts = {"192.168.5.2": ["b"], "0.0.0.0": ["b"], "127.0.0.1": ["b"]}
    settings = Settings(
        pool={"dram": 1 << 30},
        cluster={"mode": "lease", "peers": peers},
        engine=[
            {"name": f"e{n}", "plugin": "refengine", "host": host, "nodes": nodes}
            for n, (host, nodes) in enumerate(hosts.items())
        ],
        gateway={"engine_addresses": {"a": ["FD00:0::1"]}},
    )
    assert allowed_engine_hosts(settings) == {"a": {"10.0.0.1", "fd00::1"}, "b": {"10.0.0.2", "192.168.5.2"}}


def test_a_changed_model_neither_empties_the_list_nor_mixes_models():
    assert ids(listed("a", model="x", local_only=True), listed("b", model="y")) == ["a"]


def named(name, served_name, model, listing="in"):
    return dataclasses.replace(listed(name, served_name=served_name, model=model), listing=listing)


def test_each_name_stands_for_one_model():
    engines = [named("a", "chat", "old"), named("b", "chat", "new"), named("c", "code", "other")]
    assert ids(*engines, models={"chat": "new"}) == ["b", "c"]
    assert ids(engines[0], engines[2], models={"chat": "new"}) == ["a", "c"]
    assert ids(*engines, models={"chat": "new"}, mixed_weights=True) == ["a", "b", "c"]


def test_a_fallback_is_judged_among_the_engines_of_its_model():
    engines = [
        named("a", "chat", "x"),
        named("b", "chat", "x", "fallback"),
        named("c", "code", "y", "fallback"),
    ]
    assert ids(*engines, models={}) == ["a", "c"]


def test_an_engine_without_a_name_is_listed_only_where_its_name_is_safe():
    twin, stranger = named("old", "", "x"), named("older", "", "z")
    assert ids(named("a", "chat", "x"), named("c", "code", "y"), twin, stranger, models={}) == [
        "a",
        "c",
        "old",
    ]
    assert ids(stranger, models={}) == ["older"]


def test_an_engine_that_may_be_hung_is_only_a_fallback():
    entry = next_engine_entry(
        view("ready", serving=True), worker("a"), listed("a"), daemon_uptime_seconds=0, suspect="it stalls"
    )
    assert (entry.listing, entry.reason) == ("fallback", "it stalls")
    assert (
        next_engine_entry(view("ready", serving=True), worker("a"), entry, daemon_uptime_seconds=0).listing
        == "in"
    )


@pytest.mark.parametrize(
    ("listing", "answer", "state", "confirmed"),
    [
        ("in", Confirmation({"a": 0}), "in", True),
        ("in", Confirmation(), "joining", False),
        ("in", Confirmation(excluded={"a": "why"}), "out", True),
        ("in", Confirmation(running=False), "out", True),
        ("in", Confirmation(problem="silent"), "unknown", False),
        ("out", Confirmation({"a": 0}), "leaving", False),
        ("out", Confirmation(problem="silent"), "out", False),
        ("out", Confirmation(), "out", True),
    ],
)
def test_states_and_confirmations(listing, answer, state, confirmed):
    entry = dataclasses.replace(listed("a"), listing=listing)
    assert (worker_state(entry, {"g": answer})[0], answer.confirms(entry)) == (state, confirmed)


@pytest.mark.parametrize(("routed", "state"), [({"a": 0}, "unknown"), ({}, "out")])
def test_an_engine_of_a_silent_node_is_neither_in_nor_joining(routed, state):
    assert worker_state(listed("a"), {"g": Confirmation(routed)}, silent_node="n2")[0] == state


def test_an_engine_that_the_gateway_has_lost_is_not_joining():
    entry = listed("a")
    states = [
        worker_state(entry, {"g": Confirmation()}, once_routed=ids)[0] for ids in ((), {entry.worker.id})
    ]
    assert states == ["joining", "out"]


@pytest.mark.parametrize(
    ("running_url", "listed_url"),
    [("http://127.0.0.1:1", "http://a:1"), ("http://127.0.0.1:2", "http://127.0.0.1:2")],
)
def test_a_running_engine_is_offered_to_a_new_gateway_unless_the_plan_has_moved_it(running_url, listed_url):
    before = listed("a", url=running_url)
    entry = next_engine_entry(
        view("ready", serving=True), worker("a", on_loopback=True), before, daemon_uptime_seconds=0
    )
    assert entry.worker.url == listed_url
