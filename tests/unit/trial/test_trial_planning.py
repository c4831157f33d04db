"""What a trial plans, and the cards and memory that it refuses."""

from pathlib import Path

import pytest

from kvtierd.errors import HostError
from kvtierd.plan.docker import container_of
from kvtierd.plan.inventory import HugepagePool, NpuOwner, NpuProcess
from kvtierd.plugins import load_plugins
from kvtierd.settings import load_settings
from kvtierd.trial.planning import derive_settings, plan_trial, with_trial_name
from kvtierd.trial.resources import check_cards, check_free_memory
from tests.support.plan_lab import GIB, MIB, TOOLS, configured, engine, host, plan

A2 = host("a2-8cards")
A3 = host("a3-16dies")
PORTS = range(21000, 21005)


def derive(settings, inventory=A2, node_plan=None, *, route="relay", full=False):
    node_plan = node_plan or plan(settings, inventory)
    derived = derive_settings(settings, node_plan, inventory, PORTS, route=route, full=full)
    trial = plan_trial(derived, inventory, TOOLS, node_plan)
    assert not trial.refusals
    assert not trial.left_out
    return derived, trial


@pytest.mark.parametrize("example", sorted(Path("examples").glob("*a[23]*.toml")), ids=lambda path: path.stem)
@pytest.mark.parametrize(("route", "full"), [("direct", False), ("relay", True)])
def test_an_examples_trial_shares_no_port_file_or_name_with_its_node(example, route, full):
    settings = load_settings(example.absolute())
    meta = settings.meta.model_copy(update={"version": settings.meta.version or "1.3.0"})
    settings = settings.model_copy(update={"meta": meta})
    inventory = A3 if "a3" in example.stem else A2
    node = next((peer.name for peer in settings.cluster.nodes), None)
    real = plan(settings, inventory, load_plugins().drivers, node=node)

    _, trial = derive(settings, inventory, real, route=route, full=full)

    assert (trial.pool.protocol, trial.pool.placement) == (real.pool.protocol, real.pool.placement)
    assert trial.pool.capacity_bytes == (real.pool.capacity_bytes if full else trial.pool.providers * GIB)
    assert {use.port for use in trial.ports} <= set(PORTS)
    assert all("/trial/" in file.path for file in trial.files)
    assert not any(peer.address in trial.meta.model_dump_json() for peer in settings.cluster.peers)
    for unit in map(with_trial_name, trial.units):
        assert real.unit(unit.id) is None
        assert container_of(unit.argv) in {None, (unit.id, "docker")}


def test_ranks_have_the_engines_image_user_cards_and_variables_but_not_its_model():
    written = engine(
        runner="docker", image="own", user="ann", devices=[2, 3], env={"OWN": "1"}, model="/weights"
    )
    _, trial = derive(configured(engine=[written]))

    unit = trial.unit("kvtier-engine-e")
    assert {"own", "/dev/davinci2", "/dev/davinci3"} <= set(unit.argv)
    assert (unit.user, unit.env["OWN"]) == ("ann", "1")
    assert "/weights" not in " ".join(unit.argv)


@pytest.mark.parametrize("route", ["direct", "relay"])
def test_only_the_second_route_leads_through_an_endpoint_and_both_keep_the_ceilings(route):
    settings = configured(engine=[engine()])
    _, trial = derive(settings, route=route)

    assert (trial.meta.client_meta_url == trial.meta.server_meta_url) == (route == "direct")
    assert trial.pool.ceilings == plan(settings, A2).pool.ceilings


def test_no_disk_is_touched_and_no_event_is_published():
    meta = {
        "conf": {"ock.mmc.kv_events.enable": "true"},
        "local_conf": {"ubsio.disk.path": "/dev/nvme9n1", "ock.mmc.client.timeout.seconds": "31"},
    }
    _, trial = derive(configured(pool={"dram": 64 * GIB, "ssd": ["/dev/nvme8n1"]}, meta=meta), A3)

    text = trial.model_dump_json()
    assert "nvme" not in text
    assert "kv_events" not in text
    assert "timeout.seconds = 31" in text


def test_a_written_number_of_hugepages_shrinks_with_the_pool():
    settings = configured(pool={"dram": 64 * GIB, "hugepages": 40_000}, engine=[engine()])

    assert derive(settings)[1].hugepages.pages == (2 + 4) * 512
    assert derive(settings, full=True)[1].hugepages.pages == 40_000


def change_die(device, **changes):
    return {"npus": tuple(n.model_copy(update=changes) if n.device == device else n for n in A2.npus)}


@pytest.mark.parametrize(
    ("trouble", "code"),
    [
        (lambda die: change_die(die, owner=NpuOwner(pid=7), shared=True), "trial.card-in-use"),
        (lambda die: change_die(die, hbm_used_bytes=50 * GIB), "trial.card-in-use"),
        (lambda die: {"npu_processes": (NpuProcess(card=A2.npus[die].card, pid=7),)}, "trial.card-in-use"),
        (lambda die: change_die(die, health="Alarm"), "trial.card-unhealthy"),
    ],
)
@pytest.mark.parametrize("die", [0, 3], ids=["holder", "engine"])
def test_only_a_planned_card_must_be_idle_even_if_the_settings_share_it(trouble, code, die):
    pool = {"dram": 64 * GIB, "placement": "standalone"}
    sharing = engine(devices=[3], wait_for_cards=False)
    trial = derive(configured(node={"device_share": True}, pool=pool, engine=[sharing]))

    assert check_cards(*trial, A2.model_copy(update=trouble(5))).endswith("0 and 3")
    with pytest.raises(HostError) as raised:
        check_cards(*trial, A2.model_copy(update=trouble(die)))
    assert raised.value.stable_code == code


def test_cards_that_cannot_be_read_are_left_alone():
    with pytest.raises(HostError, match="not known"):
        check_cards(
            *derive(configured(engine=[engine()])), A2.model_copy(update={"npu_smi_fault": "timeout"})
        )


def test_idle_hugepages_count_as_free_memory_and_promised_ones_do_not():
    trial = derive(configured(engine=[engine()]))

    def make_host(reserved_pages):
        pages = HugepagePool(
            page_size_bytes=2 * MIB, total_pages=4000, free_pages=4000, reserved_pages=reserved_pages
        )
        return host("a2-8cards", memory_available_bytes=5 * GIB, hugepages=(pages,))

    check_free_memory(*trial, make_host(0))
    with pytest.raises(HostError, match="too little free memory"):
        check_free_memory(*trial, make_host(4000))
