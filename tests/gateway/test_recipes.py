"""docs/recipes.md as written, on real daemons with TLS: each recipe has its outcome, at the cost that the page states.

The recipes of a cluster build on each other, as on the page, so they are the steps of one test.
"""

import contextlib
import functools
import itertools
import re
import time
import tomllib
import uuid
from pathlib import Path

import psutil
import pytest

from kvtierd.base.releases import PREVIOUS_RELEASE
from tests.e2e.model_files import write_model
from tests.gateway.ansible_lab import needs_ansible
from tests.gateway.recipe_lab import ENGINE, PAGE, Hosts, blocks
from tests.support.gateway_clients import Load, ask, errors, reference_texts
from tests.support.gateway_lab import relay_process
from tests.support.nodes import from_toml, merge
from tests.support.releases import CHECKOUT, RELEASES
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(600)]

BLOCKS = 40
WITHOUT_NPU = {"engine": {"qwen3": tomllib.loads(ENGINE)}}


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


@contextlib.contextmanager
def watching_requests(lab, record_figures):
    """Around a recipe: clients use the gateway, and each gets the right text."""
    began = time.monotonic()
    with requests(lab) as load:
        yield
    failed = errors(load.answers)
    record_figures(f"{len(failed)} of {len(load.answers)} failed in {time.monotonic() - began:.0f} s")
    assert failed == [], lab.told()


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


def states(lab):
    return {node["name"]: node["state"] for node in lab.json("host-a", "status", "--cluster")["nodes"]}


def wait_for_roles(lab, roles):
    """A node that has just started reports no role in its first greeting, and the right one in the next."""
    wait_until(lambda: roles.items() <= peers(lab).items(), 30, lambda: str(peers(lab)))


def test_every_block_of_the_page_is_run():
    marks = re.findall(r"<!-- tested: (\S+) -->", PAGE)
    on_real_ranks = Path(__file__).parents[1] / "engines" / "test_rank_routing.py"
    files = (Path(__file__), Path(__file__).with_name("test_replaced_keys.py"), on_real_ranks)
    tests = "".join(file.read_text() for file in files)
    assert set(marks) == set(re.findall(r'\bfollow\("([\w-]+)"', tests))
    assert "```" not in re.sub(r"<!-- tested: \S+ -->\n(```\w+\n[^`]*```\n)+", "", PAGE)


def test_move_in_and_write_scripts_to_leave_again():
    """tests/e2e/test_plain_real.py runs such scripts."""
    with hosts("standalone") as lab:
        node = lab["host-a"]
        node.settings.write_text("")
        (node.directory / "conf.d/lab-cluster.toml").unlink()
        (lab.memory / "host-a/serve.sh").write_text(
            f"vllm serve {model(lab)} --host 127.0.0.1 --port {node.engine_port}\n"
        )
        lab.follow("import")
        node.write_drop_in("lab-engine", WITHOUT_NPU | {"pool": {"dram": "64MiB"}})
        lab.follow("take-over")
        answer = ask(f"http://127.0.0.1:{node.engine_port}", "where it was before", model=model(lab))
        assert (answer.status, answer.error) == (200, "")

        engine_pid = node.pid("engine-qwen3")
        lab.follow("plain-scripts")
        scripts = {script.name for script in (lab.memory / "plain").glob("*.sh")}
        assert scripts == {"meta.sh", "pool-0.sh", "engine-qwen3.sh"}
        assert engine_pid
        assert node.pid("engine-qwen3") == engine_pid

        engine = psutil.Process(engine_pid)
        lab.follow("go-back")
        assert (node.alive, engine.is_running()) == (False, False)


def test_move_in_and_keep_mooncake():
    """tests/unit/tools/importing/test_other_engines.py checks the command that a real engine would get."""
    transfer = '{"kv_connector": "AscendStoreConnector", "kv_role": "kv_both"}'
    with hosts("standalone") as lab:
        node = lab["host-a"]
        node.settings.write_text("")
        (node.directory / "conf.d/lab-cluster.toml").unlink()
        own = from_toml((node.directory / "conf.d/lab-host.toml").read_text())
        node.write_drop_in("lab-host", merge(own, {"pool": None}))
        (lab.memory / "host-a/serve.sh").write_text(
            f"vllm serve {model(lab)} --host 127.0.0.1 --port {node.engine_port} --kv-transfer-config '{transfer}'\n"
        )
        lab.follow("keep-store")
        # The reference engine stands in for vLLM, and takes no connector.
        imported = node.directory / "conf.d/imported.toml"
        settings, _, connector = imported.read_text().partition("[engine.args.kv-transfer]")
        assert "AscendStoreConnector" in connector
        imported.write_text(settings)
        node.write_drop_in("lab-engine", WITHOUT_NPU)
        lab.follow("take-over-with-store")
        assert [unit.kind for unit in node.status().units] == ["engine"]


def add_an_engine_or_a_model(lab, no_request_fails):
    prompts, before = store_blocks(lab), lab.pids()
    coder = str(lab.weights / "coder")
    assert ask(lab.url, "hello", model=coder).status == 404
    with no_request_fails():
        lab.follow("add-engine")
        assert ask(lab.url, "hello", model=coder).error == ""
    assert (lab.restarted(before), lost(lab, prompts)) == (set(), [])


def change_a_setting_everywhere_and_roll_back(lab, no_request_fails):
    old = lab.copy.read_text()
    with no_request_fails():
        lab.follow("setting")
        assert all("2048" in engine.cmdline() for engine in engines(lab))
        lab.follow("roll-back")
    assert not any("2048" in engine.cmdline() for engine in engines(lab))
    assert lab.copy.read_text() == old


def roll_back_by_hand(lab, no_request_fails):
    old = lab["host-b"].settings.read_text()
    lab["host-b"].configure({"engine": {"a": {"env": {"BY_HAND": "1"}}}})
    with no_request_fails():
        lab.type("host-b# kvtierctl apply --wait --window 0")
        lab.follow("roll-back-by-hand")
    assert lab["host-b"].settings.read_text() == old
    assert not any("BY_HAND" in engine.environ() for engine in engines(lab))


def assert_no_host_differs(lab):
    assert {lab[host].settings.read_text() for host in lab.members} == {lab.copy.read_text()}
    lab.type("host-a# kvtierctl status --cluster")


def tuned_texts(lab):
    """The texts of qwen3-v2, whose weights the engine b has too."""
    return reference_texts(f"http://127.0.0.1:{lab.spare_port}", str(lab.weights / "coder"))


@contextlib.contextmanager
def both_versions_answer(lab):
    """Around a change of weights: no request fails, and each has the text of either. Yields the new texts."""
    old, new = texts(lab), tuned_texts(lab)
    assert old != new
    with requests(lab) as load:
        yield new
    assert [e for e in errors(load.answers) if not e.startswith("wrong text")] == [], lab.told()
    assert {answer.text for answer in load.answers} <= {*old.values(), *new.values()}


def all_answer(lab, wanted):
    return all(reference_texts(lab.engine_url(host), model(lab)) == wanted for host in lab.members)


def truncated_weights_stop_at_the_first_host(lab, no_request_fails):
    before = lab.pids()
    old = texts(lab)
    (file,) = (lab.weights / "qwen3-v2").glob("*.safetensors")
    whole = file.read_bytes()
    file.write_bytes(whole[: len(whole) // 2])
    with no_request_fails():
        with pytest.raises(AssertionError, match="verdict: bad"):
            lab.follow("weights", apply_options=f"--retire {model(lab)}")
        with pytest.raises(AssertionError, match=r"(?s)verdict: bad.*is withdrawn: every host"):
            lab.follow("weights-link")
    file.write_bytes(whole)
    assert (lab.weights / "qwen3").readlink() == Path("qwen3-v1")
    assert (lab.restarted(before), texts(lab)) == ({("host-a", "engine-a")}, old)
    assert_no_host_differs(lab)


def change_weights(lab, _no_request_fails):
    """The reference engine's served name is always its path, so no client can go on with the old one."""
    before, old, new = lab.pids(), texts(lab), tuned_texts(lab)
    lab.follow("weights", apply_options=f"--retire {model(lab)}")
    assert all(reference_texts(lab.engine_url(host), f"{model(lab)}-v2") == new for host in lab.members)
    assert lab.restarted(before) == {(host, "engine-a") for host in lab.members}
    lab.follow("roll-back")
    assert all_answer(lab, old)


def switch_a_link_and_take_it_back(lab, _no_request_fails):
    before, old = lab.pids(), texts(lab)
    with both_versions_answer(lab) as new:
        lab.follow("weights-link")
        assert all_answer(lab, new)
        assert lab.restarted(before) == {(host, "engine-a") for host in lab.members}
        lab.follow("roll-back")
    assert all_answer(lab, old)
    assert [row["source"] for row in lab.json("host-b", "history")["history"][:2]] == ["revision"] * 2


def switch_a_link_with_its_weights_id(lab, _no_request_fails):
    old = texts(lab)
    lab.patch(lab.copy, ' name = "a"\n+weights_id = "one"\n')
    for host in lab.members:
        lab[host].settings.write_text(lab.copy.read_text())
        lab.type(f"{host}# kvtierctl apply --wait --window 0")
    lab.type("ca$ kvtierctl apply --cluster --wait")
    with_old_id = lab.copy.read_text()

    prompts = store_blocks(lab)
    with both_versions_answer(lab) as new:
        with pytest.raises(AssertionError, match="would keep its weights_id"):
            lab.follow("weights-link")
        lab.copy.write_text(with_old_id.replace('"one"', '"two"'))
        with pytest.raises(AssertionError, match="perhaps keep its files"):
            lab.type("ca$ kvtierctl apply --cluster")
        lab.follow("weights-link")
        assert all_answer(lab, new)
        assert len(lost(lab, prompts)) == BLOCKS
        assert_no_host_differs(lab)
        lab.follow("roll-back")
    assert (all_answer(lab, old), lab.copy.read_text()) == (True, with_old_id)
    assert_no_host_differs(lab)


def no_start_brings_other_weights_under_the_same_id(lab, _no_request_fails):
    """The control is in tests/e2e/test_keys_real.py."""
    old = texts(lab)
    lab.type("host-a# ln -sfn qwen3-v2 /data/weights/qwen3")
    with pytest.raises(AssertionError, match="its weights_id has not changed"):
        lab.type("host-a# kvtierctl restart engine-a --wait")
    assert str(lab.weights / "qwen3-v1") in " ".join(engines(lab)[0].cmdline())
    lab.type("host-a# ln -sfn qwen3-v1 /data/weights/qwen3 && kvtierctl restart engine-a --wait")
    assert all_answer(lab, old)


def a_copy_of_the_last_releases_playbooks_still_switches_a_link(lab, _no_request_fails):
    old = texts(lab)
    lab.type(
        f"ca$ git -C {CHECKOUT} archive --prefix old/ {RELEASES[PREVIOUS_RELEASE]}:examples/ansible | tar -x"
    )
    playbook = "ca$ ansible-playbook -i inventory.ini -e kvtierd_window=0"
    with both_versions_answer(lab) as new:
        lab.type(f"{playbook} old/rollout.yml -e '{{kvtierd_weights: {{/data/weights/qwen3: qwen3-v2}}}}'")
        assert all_answer(lab, new)
        lab.type(f"{playbook} old/rollback.yml")
    assert all_answer(lab, old)


def change_a_shared_setting(lab, no_request_fails):
    """As docs/cluster.md#change-other-values says."""
    lab.patch(lab.copy, " [pool]\n+evict_high = 85\n")
    with no_request_fails():
        for host in lab.members:
            lab[host].settings.write_text(lab.copy.read_text())
            lab.type(f"{host}# kvtierctl apply --wait --window 0")
        before = lab.pids()
        lab.type("ca$ kvtierctl apply --cluster --wait")
    assert_no_host_differs(lab)
    assert not lab.restarted(before)


def change_an_image(lab, no_request_fails):
    image = "registry.example.com/vllm-memcache:2"
    lab.docker.complain("image inspect", "No such image")
    with no_request_fails():
        lab.follow("image")
    assert lab.docker.calls("pull") == [["pull", image]] * 3
    assert [engine.environ()["IMAGE"] for engine in engines(lab)] == [image] * 3


def resize_the_pool(lab, no_request_fails):
    prompts, before = store_blocks(lab), lab.pids()
    with no_request_fails():
        lab.follow("resize")
        lab.settle(pool_mib=288, workers=4)
    assert lab.restarted(before) == {(host, "pool-0") for host in lab.members}
    assert len(lost(lab, prompts)) == BLOCKS


def add_a_host(lab, no_request_fails):
    prompts, before = store_blocks(lab), lab.pids()
    with no_request_fails():
        lab.follow("add-host")
        wait_for_roles(lab, {"host-d": ("follower", False)})
        lab.members.append("host-d")
        lab.settle(pool_mib=384, workers=5)
    assert (lab.restarted(before), lost(lab, prompts)) == (set(), [])
    assert in_the_pool(lab, "host-d", next(iter(prompts)))
    assert not list(lab.memory.glob("*/host-d.bundle"))


def replace_a_host(lab, no_request_fails):
    prompts = store_blocks(lab)
    lab["host-c"].kill_host()
    lab.members.remove("host-c")
    lab.voters = ["host-a", "host-b", "host-e"]
    lab.copy.write_text(re.sub(r'(?s)\[\[engine]]\nname = "b".*?\nport = \d+\n', "", lab.copy.read_text()))
    lab.type(f"ca$ kvtierctl apply --cluster --wait --window 0 --retire {lab.weights / 'coder'}")
    lab.settle(pool_mib=288, workers=3)
    before = lab.pids()
    with no_request_fails():
        lab.follow("replace-host", edits_hosts=True)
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
    assert_no_host_differs(lab)
    assert not lab.restarted(before)
    assert_one_hosts_share_is_lost(lab, prompts)


def renew_certificates(lab, no_request_fails):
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
        lab.follow("new-ca")
    assert_no_host_differs(lab)
    assert (lab.restarted(before), lost(lab, prompts)) == (set(), [])
    assert [node.daemon_pid for node in lab.living()] == daemons


def upgrade(lab, no_request_fails):
    wait_until((lab["host-e"].directory / "state/cluster/epoch.json").exists, 100, "the new voter votes")
    prompts, before = store_blocks(lab), lab.pids()
    gateway = relay_process(lab["host-a"])
    with no_request_fails():
        lab.follow("upgrade")
        lab.settle(pool_mib=384, workers=4)
    assert (lab.restarted(before), lost(lab, prompts)) == (set(), [])
    assert relay_process(lab["host-a"]) != gateway


def upgrade_the_endpoints(lab, no_request_fails):
    lab.make_master("host-a")
    prompts = store_blocks(lab)
    before = lab.pids()
    with no_request_fails():
        lab.follow("upgrade-endpoints")
    endpoints = {("host-a", "endpoint-main"), ("host-b", "endpoint-main")}
    assert lab.restarted(before) == endpoints | {("host-a", "meta-main")}
    assert lost(lab, prompts) == []


def take_a_host_out_for_maintenance(lab, no_request_fails):
    lab.make_master("host-b")
    prompts = store_blocks(lab)
    with no_request_fails():
        lab.follow("take-out")
        wait_until(lambda: not lab["host-b"].processes(), what="nothing runs on host-b")
        assert lab.master() == "host-a"
        assert states(lab)["host-b"] == "maintenance"
        lab.type("host-a# kvtierctl peers")
        lab.follow("bring-back")
        assert states(lab)["host-b"] == "ok"
        lab.settle(pool_mib=384, workers=4)
    assert_one_hosts_share_is_lost(lab, prompts)


def remove_a_host(lab, no_request_fails):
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


def add_an_engine_or_a_model_without_holders(lab, no_request_fails):
    prompts, before = store_blocks(lab), lab.pids()
    with no_request_fails():
        lab.follow("add-engine")
        lab.settle(pool_mib=192, workers=4)
    assert lab.restarted(before) == {("host-c", "engine-a")}
    assert_one_hosts_share_is_lost(lab, prompts)


def resize_the_pool_without_holders(lab, no_request_fails):
    prompts, before = store_blocks(lab), lab.pids()
    with no_request_fails():
        lab.follow("resize")
        lab.settle(pool_mib=288, workers=4)
    assert lab.restarted(before) == {unit for unit in before if unit[1].startswith("engine-")}
    assert len(lost(lab, prompts)) == BLOCKS


def change_weights_by_hand(lab, _no_request_fails):
    before = lab.pids()
    old = texts(lab)
    lab.follow("weights-by-hand")
    assert texts(lab) != old
    assert lab.restarted(before) == {("host-a", "engine-a")}
    lab.type("host-a# kvtierctl rollback --wait")
    assert (texts(lab), lab.restarted(before)) == (old, {("host-a", "engine-a")})


RECIPES_BY_PLACEMENT = {
    "standalone": [
        add_an_engine_or_a_model,
        change_a_setting_everywhere_and_roll_back,
        roll_back_by_hand,
        truncated_weights_stop_at_the_first_host,
        change_weights,
        switch_a_link_and_take_it_back,
        a_copy_of_the_last_releases_playbooks_still_switches_a_link,
        switch_a_link_with_its_weights_id,
        no_start_brings_other_weights_under_the_same_id,
        change_an_image,
        resize_the_pool,
        change_a_shared_setting,
        add_a_host,
        replace_a_host,
        renew_certificates,
        upgrade,
        upgrade_the_endpoints,
        take_a_host_out_for_maintenance,
        remove_a_host,
    ],
    # As on A2 and A5, for the recipes whose cost differs there.
    "engine": [
        add_an_engine_or_a_model_without_holders,
        resize_the_pool_without_holders,
        change_weights_by_hand,
    ],
}


@needs_ansible
@pytest.mark.release
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("placement", RECIPES_BY_PLACEMENT)
def test_the_recipes_of_a_cluster_in_turn(placement, record_property):
    with hosts(placement) as lab:
        lab.set_up()
        for recipe in RECIPES_BY_PLACEMENT[placement]:
            record_figures = functools.partial(record_property, f"recipe {recipe.__name__}, {placement}")
            recipe(lab, functools.partial(watching_requests, lab, record_figures))
