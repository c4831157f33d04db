"""docs/recipes.md as written, on real daemons with TLS: each recipe has its outcome, at the cost that the page states.

The recipes of a cluster build on each other, as on the page, so run this file whole.
"""

import contextlib
import itertools
import re
import time
import uuid
from pathlib import Path

import psutil
import pytest

from tests.e2e.model_files import write_model
from tests.gateway.ansible_lab import needs_ansible
from tests.gateway.recipe_lab import ENGINE, PAGE, Hosts, blocks
from tests.support.gateway_clients import Load, ask, errors, reference_texts
from tests.support.gateway_lab import edit_settings, smg_process
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(600)]

BLOCKS = 40


@contextlib.contextmanager
def hosts(placement):
    lab = Hosts(placement)
    try:
        write_model(lab.weights / "qwen3-v1")
        write_model(lab.weights / "qwen3-v2", tuned=True)
        write_model(lab.weights / "coder", tuned=True)
        (lab.weights / "qwen3").symlink_to("qwen3-v1")
        yield lab
    finally:
        lab.close()


@pytest.fixture(scope="class")
def cluster(request):
    with hosts(request.cls.placement) as made:
        made.set_up()
        yield made, request.session.testsfailed


@pytest.fixture
def lab(cluster, request):
    made, failed_before = cluster
    if request.session.testsfailed > failed_before:
        pytest.skip("the recipe before it has failed")
    return made


def model(lab):
    return str(lab.weights / "qwen3")


def texts(lab):
    return reference_texts(lab.engine_url("host-a"), model(lab))


@contextlib.contextmanager
def requests(lab):
    with Load(lab.url, texts(lab), clients=2, pause_seconds=0.2, model=model(lab)) as load:
        load.wait_for_more(4)
        yield load
        load.wait_for_more(10)


@pytest.fixture
def no_request_fails(lab, request, record_property):
    """Around a recipe: clients use the gateway, and each gets the right text."""

    @contextlib.contextmanager
    def watch():
        began = time.monotonic()
        with requests(lab) as load:
            yield
        failed = errors(load.answers)
        figures = f"{len(failed)} of {len(load.answers)} failed in {time.monotonic() - began:.0f} s"
        record_property(f"recipe {request.node.name.removeprefix('test_')}, {request.cls.placement}", figures)
        assert failed == [], lab.told()

    return watch


def in_the_pool(lab, host, prompt):
    return ask(lab.engine_url(host), prompt, model=model(lab)).usage["kvtier"]["l3_tokens"] > 0


def store_blocks(lab):
    """New prompts of one block each, and the hosts that wrote them."""
    writers = itertools.islice(itertools.cycle(lab.members), BLOCKS)
    prompts = {f"{uuid.uuid4().hex} was computed on {host} " * 2: host for host in writers}
    for prompt, host in prompts.items():
        in_the_pool(lab, host, prompt)
    for prompt, host in prompts.items():
        wait_until(lambda h=host, p=prompt: in_the_pool(lab, h, p), 30, lab.told, 0.3)
    return prompts


def lost(lab, prompts):
    """The prompts that have left the pool."""
    return [prompt for prompt in prompts if not in_the_pool(lab, "host-a", prompt)]


def assert_one_hosts_share_is_lost(lab, prompts):
    """Of three or four hosts. The blocks are spread over all of them, wherever they were written."""
    assert 0 < len(lost(lab, prompts)) < 0.7 * BLOCKS


def engines(lab):
    return [psutil.Process(lab[host].pid("engine-a")) for host in lab.members]


def peers(lab):
    return {peer["name"]: (peer["role"], peer["voter"]) for peer in lab.json("host-a", "peers")["peers"]}


def wait_for_roles(lab, roles):
    """A node that has just started reports no role in its first greeting, and the right one in the next."""
    wait_until(lambda: roles.items() <= peers(lab).items(), 30, lambda: str(peers(lab)))


def test_every_block_of_the_page_is_run_here():
    marks = re.findall(r"<!-- tested: (\S+) -->", PAGE)
    assert set(marks) == set(re.findall(r'\.follow\("([\w-]+)"', Path(__file__).read_text()))
    assert "```" not in re.sub(r"<!-- tested: \S+ -->\n(```\w+\n[^`]*```\n)+", "", PAGE)


def test_move_in():
    with hosts("standalone") as lab:
        node = lab["host-a"]
        node.settings.write_text("")
        (node.directory / "conf.d/lab-cluster.toml").unlink()
        (lab.memory / "host-a/serve.sh").write_text(
            f"vllm serve {model(lab)} --host 127.0.0.1 --port {node.engine_port}\n"
        )
        lab.follow("import")
        no_npu = f'[pool]\ndram = "64MiB"\n[[engine]]\nname = "qwen3"\n{ENGINE}\n'
        (node.directory / "conf.d/lab-engine.toml").write_text(no_npu)
        lab.follow("take-over")
        answer = ask(f"http://127.0.0.1:{node.engine_port}", "where it was before", model=model(lab))
        assert (answer.status, answer.error) == (200, "")


def test_move_in_and_keep_mooncake():
    """tests/unit/importing/test_other_engines.py checks the command that a real engine would get."""
    transfer = '{"kv_connector": "AscendStoreConnector", "kv_role": "kv_both"}'
    with hosts("standalone") as lab:
        node = lab["host-a"]
        node.settings.write_text("")
        (node.directory / "conf.d/lab-cluster.toml").unlink()
        own = node.directory / "conf.d/lab-host.toml"
        own.write_text(re.sub(r"(?m)^\[pool\]\n(\w.*\n)*", "", own.read_text()))
        (lab.memory / "host-a/serve.sh").write_text(
            f"vllm serve {model(lab)} --host 127.0.0.1 --port {node.engine_port} --kv-transfer-config '{transfer}'\n"
        )
        lab.follow("keep-store")
        # The reference engine stands in for vLLM, and takes no connector.
        imported = node.directory / "conf.d/imported.toml"
        settings, _, connector = imported.read_text().partition("[engine.args.kv-transfer]")
        assert "AscendStoreConnector" in connector
        imported.write_text(settings)
        (node.directory / "conf.d/lab-engine.toml").write_text(f'[[engine]]\nname = "qwen3"\n{ENGINE}\n')
        lab.follow("take-over-with-store")
        assert [unit.kind for unit in node.status().units] == ["engine"]


@needs_ansible
class TestWithPoolHolders:
    placement = "standalone"

    def test_add_an_engine_or_a_model(self, lab, no_request_fails):
        prompts, before = store_blocks(lab), lab.pids()
        coder = str(lab.weights / "coder")
        assert ask(lab.url, "hello", model=coder).status == 404
        with no_request_fails():
            lab.follow("add-engine")
            assert ask(lab.url, "hello", model=coder).error == ""
        assert (lab.restarted(before), lost(lab, prompts)) == (set(), [])

    def test_change_a_setting_everywhere_and_roll_back(self, lab, no_request_fails):
        copy = lab.memory / "ca/kvtierd.toml"
        old = copy.read_text()
        with no_request_fails():
            lab.follow("setting")
            assert all("2048" in engine.cmdline() for engine in engines(lab))
            lab.follow("roll-back")
        assert not any("2048" in engine.cmdline() for engine in engines(lab))
        copy.write_text(old)

    def test_roll_back_by_hand(self, lab, no_request_fails):
        old = lab["host-b"].settings.read_text()
        edit_settings(lab["host-b"], 'name = "a"\n', 'name = "a"\nenv.BY_HAND = "1"\n')
        with no_request_fails():
            lab.type("host-b# kvtierctl apply --wait --window 0")
            lab.follow("roll-back-by-hand")
        assert lab["host-b"].settings.read_text() == old
        assert not any("BY_HAND" in engine.environ() for engine in engines(lab))

    def test_truncated_weights_stop_at_the_first_host(self, lab, no_request_fails):
        before = lab.pids()
        old = texts(lab)
        (file,) = (lab.weights / "qwen3-v2").glob("*.safetensors")
        whole = file.read_bytes()
        file.write_bytes(whole[: len(whole) // 2])
        with (
            no_request_fails(),
            pytest.raises(AssertionError, match=r"It failed on host-a: .* does not start"),
        ):
            lab.follow("weights")
        file.write_bytes(whole)
        assert (lab.weights / "qwen3").readlink() == Path("qwen3-v1")
        assert (lab.restarted(before), texts(lab)) == ({("host-a", "engine-a")}, old)

    def test_change_weights(self, lab):
        prompts, before, old = store_blocks(lab), lab.pids(), texts(lab)
        new = reference_texts(
            f"http://{lab.addresses['host-c']}:{lab.spare_port}", str(lab.weights / "coder")
        )
        assert old != new
        with requests(lab) as load:
            lab.follow("weights")
        assert [e for e in errors(load.answers) if not e.startswith("wrong text")] == [], lab.told()
        assert {answer.text for answer in load.answers} <= {*old.values(), *new.values()}
        assert all(reference_texts(lab.engine_url(host), model(lab)) == new for host in lab.members)
        assert lab.restarted(before) == {(host, "engine-a") for host in lab.members}
        assert len(lost(lab, prompts)) == BLOCKS

    def test_change_an_image(self, lab, no_request_fails):
        image = "registry.example.com/vllm-memcache:2"
        lab.docker.complain("image inspect", "No such image")
        with no_request_fails():
            lab.follow("image")
        assert lab.docker.calls("pull") == [["pull", image]] * 3
        assert [engine.environ()["IMAGE"] for engine in engines(lab)] == [image] * 3

    def test_resize_the_pool(self, lab, no_request_fails):
        prompts, before = store_blocks(lab), lab.pids()
        with no_request_fails():
            lab.follow("resize")
            lab.settle(pool_mib=288, workers=4)
        assert lab.restarted(before) == {(host, "pool-0") for host in lab.members}
        assert len(lost(lab, prompts)) == BLOCKS

    def test_add_a_host(self, lab, no_request_fails):
        prompts, before = store_blocks(lab), lab.pids()
        with no_request_fails():
            lab.follow("add-host")
            wait_for_roles(lab, {"host-d": ("follower", False)})
            lab.members.append("host-d")
            lab.settle(pool_mib=384, workers=5)
        assert (lab.restarted(before), lost(lab, prompts)) == (set(), [])
        assert in_the_pool(lab, "host-d", next(iter(prompts)))
        assert not list(lab.memory.glob("*/host-d.bundle"))

    def test_replace_a_host(self, lab, no_request_fails):
        prompts = store_blocks(lab)
        lab["host-c"].kill_host()
        lab.members.remove("host-c")
        lab.voters = ["host-a", "host-b", "host-e"]
        lab.settle(pool_mib=288, workers=3)
        before = lab.pids()
        with no_request_fails():
            lab.follow("replace-host")
            lab.members.append("host-e")
            lab.settle(pool_mib=384, workers=4)
        roles = {
            "host-a": ("master", True),
            "host-b": ("follower", True),
            "host-d": ("follower", False),
            "host-e": ("follower", True),
        }
        wait_for_roles(lab, roles)
        assert peers(lab) == roles
        assert not lab.restarted(before)
        assert_one_hosts_share_is_lost(lab, prompts)

    def test_renew_certificates(self, lab, no_request_fails):
        def files(name):
            return {(lab[host].directory / name).read_text() for host in lab.members}

        prompts, before, old = store_blocks(lab), lab.pids(), files("node.pem")
        daemons = [node.daemon_pid for node in lab.living()]
        with no_request_fails():
            lab.follow("renew")
            assert not files("node.pem") & old
            create, *rounds = re.findall(r"`(kvtierctl certs init .*?|--(?:ca|trust) .*?)`", PAGE)
            lab.type(f"ca$ {create}")
            for options in rounds:
                lab.follow("renew", options)
            assert files("ca.pem") == {(lab.memory / "ca/new/ca.pem").read_text()}
        assert (lab.restarted(before), lost(lab, prompts)) == (set(), [])
        assert [node.daemon_pid for node in lab.living()] == daemons

    def test_upgrade(self, lab, no_request_fails):
        wait_until((lab["host-e"].directory / "state/cluster/epoch.json").exists, 100, "the new voter votes")
        prompts, before = store_blocks(lab), lab.pids()
        gateway = smg_process(lab["host-a"])
        with no_request_fails():
            lab.follow("upgrade")
            lab.settle(pool_mib=384, workers=4)
        assert (lab.restarted(before), lost(lab, prompts)) == (set(), [])
        assert smg_process(lab["host-a"]) != gateway

    def test_upgrade_the_endpoints(self, lab, no_request_fails):
        lab.make_master("host-a")
        prompts = store_blocks(lab)
        before = lab.pids()
        with no_request_fails():
            lab.follow("upgrade-endpoints")
        endpoints = {("host-a", "endpoint-main"), ("host-b", "endpoint-main")}
        assert lab.restarted(before) == endpoints | {("host-a", "meta-main")}
        assert lost(lab, prompts) == []

    def test_take_a_host_out_for_maintenance(self, lab, no_request_fails):
        lab.make_master("host-b")
        prompts = store_blocks(lab)
        with no_request_fails():
            lab.follow("take-out")
            wait_until(lambda: not lab["host-b"].processes(), what="nothing runs on host-b", limit_seconds=10)
            assert lab.master() == "host-a"
            lab.follow("bring-back")
            lab.settle(pool_mib=384, workers=4)
        assert_one_hosts_share_is_lost(lab, prompts)

    def test_remove_a_host(self, lab, no_request_fails):
        prompts = store_blocks(lab)
        lab.members.remove("host-d")
        before = lab.pids()
        with no_request_fails():
            for line in blocks("take-out")[0][1].splitlines()[1:]:  # "likewise"; it is not the master
                lab.type(line.replace("host-b", "host-d"))
            lab.follow("remove-host")
            lab.settle(pool_mib=288, workers=3)
        assert peers(lab).keys() == set(lab.members)
        assert not lab.restarted(before)
        assert_one_hosts_share_is_lost(lab, prompts)


@needs_ansible
class TestWhereEnginesHoldThePool:
    """As on A2 and A5, for the recipes whose cost differs there."""

    placement = "engine"

    def test_add_an_engine_or_a_model(self, lab, no_request_fails):
        prompts, before = store_blocks(lab), lab.pids()
        with no_request_fails():
            lab.follow("add-engine")
            lab.settle(pool_mib=192, workers=4)
        assert lab.restarted(before) == {("host-c", "engine-a")}
        assert_one_hosts_share_is_lost(lab, prompts)

    def test_resize_the_pool(self, lab, no_request_fails):
        prompts, before = store_blocks(lab), lab.pids()
        with no_request_fails():
            lab.follow("resize")
            lab.settle(pool_mib=288, workers=4)
        assert lab.restarted(before) == {unit for unit in before if unit[1].startswith("engine-")}
        assert len(lost(lab, prompts)) == BLOCKS

    def test_change_weights_by_hand(self, lab):
        before = lab.pids()
        old = texts(lab)
        lab.follow("weights-by-hand")
        assert texts(lab) != old
        assert lab.restarted(before) == {("host-a", "engine-a")}
