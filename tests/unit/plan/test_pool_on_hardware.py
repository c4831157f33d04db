"""What a pool needs on hardware: time to start, its own address and ports for links, and memory that is free."""

import re
from pathlib import Path

import pytest

from kvtierd.cli.plan import print_plan
from kvtierd.cluster.coordination import make_node_facts
from kvtierd.plan.engines.pool_wait import pool_wait_seconds
from kvtierd.plugins import load_plugins
from kvtierd.settings import load_settings
from tests.support.mentions import Mentions
from tests.support.plan_lab import GIB, configured, engine, host, plan

HOST_RDMA = {"dram": "64GiB", "protocol": "host_rdma"}


def cluster(*addresses):
    peers = [{"name": name, "address": address} for name, address in zip("ab", addresses, strict=True)]
    return {"mode": "static", "master": "a", "peers": peers}


def notes(made):
    return {note.code: note.message for note in made.notes}


def hcom_urls(made):
    return {url for file in made.files for url in re.findall(r"hcom_url = (\S+)", file.content)}


@pytest.mark.parametrize(
    ("pool", "seconds"),
    [({"dram": "16GiB"}, 616), ({"dram": "640GiB"}, 1240), ({"dram": "640GiB", "ready_within": "1h"}, 3600)],
)
def test_a_holder_has_time_for_its_memory(pool, seconds):
    holder = plan(configured(pool=pool), host("a3-16dies")).unit("kvtier-pool-0")
    assert holder.argv[-2:] == ("--init-deadline", str(seconds))
    assert holder.readiness.deadline_seconds > seconds


def test_engines_wait_for_a_large_holder():
    settings = configured(pool={"dram": "640GiB"}, engine=[engine()])
    assert pool_wait_seconds(settings, plan(settings, host("a3-16dies"))) == 120 + 640


@pytest.mark.parametrize(
    ("protocol", "own", "url", "warned"),
    [
        ("host_rdma", "10.0.0.2", "tcp://10.0.0.2:7000", False),
        ("device_urma", "10.0.0.2", "tcp://10.0.0.2:7000", False),
        ("host_rdma", "fd00::2", "tcp://[fd00::2]:7000", True),
        ("host_rdma", "b.example", "tcp://b.example:7000", True),
        ("device_urma", "fd00::2", "tcp://127.0.0.1:7000", False),
        ("device_urma", "b.example", "tcp://127.0.0.1:7000", False),
    ],
)
def test_ranks_listen_on_their_own_node(protocol, own, url, warned):
    master = "fd00::1" if ":" in own else "10.0.0.1"
    settings = configured(pool={"dram": "64GiB", "protocol": protocol}, cluster=cluster(master, own))
    made = plan(settings, host("a5-8"), node="b")
    assert made.refusals == ()
    assert hcom_urls(made) == {url}
    assert ("pool.rdma-address" in notes(made)) == warned


def test_the_rdma_address_is_each_node_s_own_matter():
    common = {"pool": HOST_RDMA, "cluster": cluster("10.0.0.1", "10.0.0.2")}
    settings = configured(node={"rdma_address": "10.1.0.2"}, **common)
    assert hcom_urls(plan(settings, host("a5-8"), node="b")) == {"tcp://10.1.0.2:7000"}
    assert settings_digest(settings) == settings_digest(configured(**common))


def test_host_rdma_on_loopback_is_named():
    made = plan(configured(pool=HOST_RDMA), host("a5-8"))
    assert notes(made)["pool.rdma-address"] == Mentions("127.0.0.1", "rdma_address")


def test_the_ports_of_all_ranks_of_the_pool_are_claimed(capsys):
    made = plan(configured(pool=HOST_RDMA | {"world_size": 64}, engine=[engine()]), host("a5-8"))
    assert [use.port for use in made.ports if use.unit == "pool"] == list(range(7000, 7064))
    print_plan(made, [])
    assert re.findall(r"(\d+) .*links between ranks(.*)", capsys.readouterr().out) == [
        ("7000", " (up to 7063)")
    ]


def test_a_port_that_only_a_later_rank_needs_gets_a_warning():
    late = plan(configured(pool=HOST_RDMA, engine=[engine(port=7010)]), host("a5-8"))
    assert late.refusals == ()
    assert notes(late)["port.rank-range"] == Mentions("7010", "hcom_port")
    early = plan(configured(pool=HOST_RDMA, engine=[engine(port=7001)]), host("a5-8"))
    assert [refusal.code for refusal in early.refusals] == ["port.collision"]


def test_ports_beyond_the_highest_are_refused():
    made = plan(configured(pool=HOST_RDMA, meta={"hcom_port": 65530}, engine=[engine()]), host("a5-8"))
    assert [refusal.code for refusal in made.refusals] == ["port.range"]


def test_a_pool_without_hugepages_is_compared_with_the_available_memory():
    settings, busy = configured(pool={"dram": "640GiB"}), host("a3-16dies", memory_available_bytes=600 * GIB)
    made = plan(settings, busy)
    assert made.refusals == ()
    assert notes(made)["memory.busy-now"] == Mentions("640 GiB", "600 GiB")
    assert notes(made)["memory.fabric"] == Mentions("mfcli mem scan")
    assert "memory.busy-now" not in notes(plan(settings, host("a3-16dies")))
    assert "memory.busy-now" not in notes(plan(settings, busy, owned_pids={7})), "it is the pool that uses it"


@pytest.mark.parametrize(
    ("name", "placement", "warned"),
    [("a2-8cards", "standalone", True), ("a2-8cards", "engine", False), ("a3-16dies", "standalone", False)],
)
def test_a_holder_beside_engines_is_supported_only_on_a3(name, placement, warned):
    made = plan(configured(pool={"dram": "64GiB", "placement": placement}, engine=[engine()]), host(name))
    assert made.refusals == ()
    assert ("pool.holder-unsupported" in notes(made)) == warned


@pytest.mark.parametrize(("series", "value"), [("300I-A2", None), ("800I-A2", "1")])
def test_roce_within_a_host_is_not_set_on_300i(series, value):
    made = plan(configured(node={"series": series}, engine=[engine()]), host("a2-2cards"))
    assert made.unit("kvtier-engine-e").env.get("HCCL_INTRA_ROCE_ENABLE") == value


@pytest.mark.parametrize(
    ("example", "name"),
    [
        ("single-host-a2", "a2-2cards"),
        ("two-hosts-a2", "a2-8cards"),
        ("a3-standalone", "a3-16dies"),
        ("sglang-a3", "a3-16dies"),
    ],
)
def test_the_examples_take_interpreter_and_versions_from_their_images(example, name):
    settings = load_settings(Path(f"examples/{example}.toml"), {})
    assert not any(unit.python or unit.version for unit in (settings.meta, *settings.engine))
    node = "host-a" if settings.cluster.peers else None
    made = plan(settings, host(name, memcache=()), load_plugins().bounded, node=node)
    assert (made.refusals, made.left_out, made.memcache_version) == ((), {}, "1.3.0")
    assert not notes(made).keys() & {"engine.version-unknown", "engine.arguments"}


def test_containers_find_the_libraries_of_host_rdma_in_their_image():
    image = {"runner": "docker", "image": "vllm-memcache-a3"}
    settings = configured(pool=HOST_RDMA, meta=image, engine=[engine(devices=[2], **image)])
    made = plan(settings, host("a3-16dies", memcache=()))
    for unit in ("kvtier-pool-0", "kvtier-engine-e"):
        (path,) = (word for word in made.unit(unit).argv if word.startswith("--env=LD_LIBRARY_PATH="))
        assert "python3.12/site-packages/memfabric_hybrid/lib" in path


def settings_digest(settings):
    return make_node_facts(None, settings).settings_digest
