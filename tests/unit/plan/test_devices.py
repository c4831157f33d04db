"""What a plan says of unfit cards, and of containers that would collide on a die."""

import pytest

from kvtierd.plan.inventory import NpuOwner, NpuProcess
from kvtierd.plan.validation.cards import tolerate_known_card_refusals
from tests.support.plan_lab import GIB, configured, engine, host, plan

ENGINE = "kvtier-engine-e"
DOCKER = {"runner": "docker", "image": "img:1"}
META = {**DOCKER, "version": "1.3.0"}
IDLE = NpuOwner(pid=77, name="bash", container="0123456789ab")


def cards(name="a2-8cards", processes=(), **changes):
    """The recorded host with ``d3={...}`` as changes of device 3."""
    npus = tuple(npu.model_copy(update=changes.get(f"d{npu.device}", {})) for npu in host(name).npus)
    return host(name, npus=npus, npu_processes=processes)


def said(made, code="card.unfit"):
    return [note.message for note in made.notes if note.code == code]


def test_every_unfit_card_is_named_and_refuses_nothing():
    inventory = cards(
        d0={"health": "Critical"}, d1={"hbm_used_bytes": 60 * GIB}, d4={"health": "Warning"}, d5={"health": "Alarm"},
        d6={"owner": IDLE},
    )  # fmt: skip
    made = plan(configured(engine=[engine()]), inventory)
    beginnings = [
        f"{ENGINE} waits: device 0 has health Critical",
        f"{ENGINE} waits: device 1 has 60 GiB",
        "device 5 has health Alarm",
        "device 6 is owned by container 0123456789ab",
    ]
    assert all(map(str.startswith, said(made), beginnings, strict=False))
    assert (len(said(made)), made.refusals) == (4, ())
    assert "Critical" in made.unit(ENGINE).blocked


@pytest.mark.parametrize(
    ("settings", "die", "processes", "waits"),
    [
        ({}, {"hbm_used_bytes": 4 * GIB, "hbm_total_bytes": 32 * GIB}, (), False),
        ({}, {"hbm_used_bytes": None, "health": None}, (), False),
        ({}, {"hbm_used_bytes": 60 * GIB}, (NpuProcess(card=0, pid=1, memory_bytes=50 * GIB),), False),
        ({}, {"hbm_used_bytes": 60 * GIB}, (NpuProcess(card=0, pid=1, memory_bytes=GIB),), True),
        ({}, {"hbm_used_bytes": 60 * GIB, "shared": True}, (NpuProcess(card=0, pid=9),), False),
        ({}, {"health": "Alarm", "shared": True}, (), True),
        ({"wait_for_cards": False}, {"health": "Critical"}, (NpuProcess(card=0, pid=9),), False),
        (DOCKER, {"owner": IDLE}, (), True),
        (DOCKER, {"owner": IDLE, "shared": True}, (), False),
        (DOCKER, {"owner": NpuOwner(pid=1), "hbm_used_bytes": 60 * GIB}, (), False),
        # The driver lets these two open an owned die.
        ({}, {"owner": IDLE}, (), False),
        ({**DOCKER, "privileged": True}, {"owner": IDLE}, (), False),
    ],
)
def test_what_an_engine_waits_for(settings, die, processes, waits):
    made = plan(configured(engine=[engine(**settings)]), cards(processes=processes, d0=die), owned_pids={1})
    assert (made.unit(ENGINE).blocked is not None) == waits


def test_a_holder_minds_health_but_not_an_engine_that_somebody_else_has_started():
    busy = cards("a3-16dies", (NpuProcess(card=0, pid=9),), d0={"hbm_used_bytes": 60 * GIB})
    assert plan(configured(), busy).unit("kvtier-pool-0").blocked is None
    assert plan(configured(), cards("a3-16dies", d0={"health": "Alarm"})).unit("kvtier-pool-0").blocked


@pytest.mark.parametrize(
    ("sections", "die", "refused"),
    [
        ({}, {}, True),
        ({}, {"shared": False}, True),
        ({}, {"shared": True}, False),
        ({"node": {"device_share": True}}, {}, False),
        ({"meta": {}}, {}, False),
        ({"meta": {**META, "privileged": True}}, {}, False),
        ({"engine": [engine(**DOCKER, privileged=True)]}, {}, False),
        ({"engine": [engine(**DOCKER, devices=[2, 3])]}, {}, False),
        ({"engine": [engine(**DOCKER, devices=[2, 3], extra_devices=["/dev/davinci0"])]}, {}, True),
        ({"meta": {}}, {"owner": NpuOwner(pid=5, is_caller=True)}, True),
    ],
)
def test_two_containers_on_one_die(sections, die, refused):
    made = plan(
        configured(**{"meta": META, "engine": [engine(**DOCKER)], **sections}), cards("a3-16dies", d0=die)
    )
    assert [refusal.code for refusal in made.refusals] == ["card.two-containers"] * refused
    for refusal in made.refusals:
        assert all(way in refusal.hint for way in ("on the host", "privileged = true", "device-share"))


def test_only_a_collision_that_the_node_runs_already_is_accepted():
    inventory = cards("a3-16dies")
    colliding = plan(configured(meta=META, engine=[engine(**DOCKER)]), inventory)
    apart = plan(configured(meta=META, engine=[engine(**DOCKER, devices=[2, 3])]), inventory)
    accepted = tolerate_known_card_refusals(colliding, colliding, inventory.npus)
    assert (accepted.refusals, len(said(accepted, "card.two-containers"))) == ((), 1)
    assert tolerate_known_card_refusals(colliding, apart, inventory.npus).refusals == colliding.refusals != ()
