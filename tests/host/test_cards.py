"""The driver's rules on the test host: who claims a card, and what a start waits for."""

from tests.host.engine_image import IMAGE, PREFIX, PYTHON
from tests.host.npu_host import META, POOL, engine

ENGINE = "kvtier-engine-qwen3"
ALONE = engine(more=f'python = "{PYTHON}"')
HOLDER = POOL + 'placement = "standalone"\n' + META
IDLE_CONTAINER = (
    "docker run --detach --name=idle --net=none --device=/dev/davinci0 --device=/dev/davinci_manager"
    " -v /usr/local/Ascend/driver:/usr/local/Ascend/driver:ro -v /usr/local/bin/npu-smi:/usr/local/bin/npu-smi:ro"
    f" {IMAGE} sleep 600; docker exec idle npu-smi info"
)


def waits_for(host, words):
    host.until(lambda: words in host.units().get(ENGINE, {}).get("reason", ""), 60)
    unit = host.units()[ENGINE]
    assert (unit["state"], unit["restarts"]) == ("planned", 0)


def said_everywhere(host, words):
    for verb in ("plan", "status", "events", "doctor --only ascend"):
        assert words in " ".join(host.call("kvtierctl", *verb.split()).stdout.split()), verb


def test_an_engine_waits_for_its_card_and_starts_by_itself(host):
    host.cards.set(0, health="Critical")
    host.cards.set(5, health="Alarm")
    host.start(ALONE)
    waits_for(host, "device 0 has health Critical")
    said_everywhere(host, "device 5 has health Alarm")

    host.cards.set(0, leftover_mb=40_000)
    host.cards.set(0, health="OK")
    waits_for(host, "GiB of HBM in use by no listed process")

    host.shell(IDLE_CONTAINER)
    host.cards.set(0, leftover_mb=0)
    owner = f"container {host.containers()['idle']['Id'][:12]}"
    waits_for(host, owner)
    said_everywhere(host, owner)

    host.run("docker", "rm", "--force", "idle")
    assert host.until_ready(90)[ENGINE]["restarts"] == 0
    assert host.cards.owners() == {0: [host.containers()[ENGINE]["State"]["Pid"]]}
    assert not [claim for claim in host.cards.claims() if "kvtierd" in claim["cgroup"] or claim["refused"]]
    assert "kvtierd runs" not in host.run("journalctl", "--boot")

    # After a crash, HBM that is not free yet counts as the engine's own, but for one try only.
    host.cards.set(0, leftover_mb=40_000)
    host.run("docker", "kill", ENGINE)
    host.until(lambda: "no listed process" in host.units()[ENGINE]["reason"])
    assert host.units()[ENGINE]["restarts"] == 1
    host.cards.set(0, health="Alarm", leftover_mb=0)
    host.until(lambda: "health Alarm" in host.units()[ENGINE]["reason"])
    host.write("/etc/kvtierd/kvtierd.toml", ALONE + "wait_for_cards = false")
    host.run("kvtierctl", "reload")
    host.until(lambda: host.units()[ENGINE]["restarts"] > 1, 30)


def test_the_device_policy_alone_closes_the_cards(host):
    """It is what covers cards that appear after the start."""
    drop_ins = [
        f"/run/systemd/system/{name}.service.d/probe.conf" for name in ("kvtierd", "kvtierd-hugepages")
    ]
    probe = "[ -c /dev/davinci0 ] && ! head -c0 /dev/davinci0 && ! npu-smi info"
    try:
        for path in drop_ins:
            host.write(path, f"[Service]\nInaccessiblePaths=\nExecStartPost=/bin/sh -c '{probe}'\n")
        host.run("systemctl", "daemon-reload")
        host.start(ALONE + "wait_for_cards = false")
        assert host.run("systemctl", "is-active", "kvtierd", "kvtierd-hugepages").split() == ["active"] * 2
        assert not [claim for claim in host.cards.claims() if "kvtierd" in claim["cgroup"]]
    finally:
        host.run("rm", *drop_ins)
        host.run("systemctl", "daemon-reload")


def test_a_failing_npu_smi_is_named_and_blocks_no_start(host):
    host.cards.set_npu_smi("fails")
    host.start('[node]\nseries = "800I-A2"\n' + ALONE)
    host.until_ready(90)
    for verb in ("plan", "status", "doctor --only ascend"):
        assert "npu-smi info: exit" in host.call("kvtierctl", *verb.split()).stdout, verb


def test_two_containers_on_one_die_are_refused_and_the_ways_out_work(host):
    host.write("/etc/kvtierd/kvtierd.toml", HOLDER + engine())
    assert [refusal["code"] for refusal in host.json("plan")["refusals"]] == ["card.two-containers"]
    host.shell("echo Y | npu-smi set -t device-share -i 0 -c 0 -d 1")
    host.start(HOLDER + engine())
    before = host.until_ready(90)
    assert len(host.cards.owners()[0]) == 2

    # What runs is not refused when the driver no longer confirms the sharing.
    host.cards.set(0, shared=False)
    host.run("systemctl", "restart", "kvtierd")
    host.run("kvtierctl", "reload")
    assert host.until_ready(90)[ENGINE]["pid"] == before[ENGINE]["pid"]

    host.reset()
    host.start(HOLDER + "privileged = true\n" + engine())
    host.until_ready(90)
    assert host.cards.owners() == {0: [host.containers()[ENGINE]["State"]["Pid"]]}


def test_an_old_memcache_is_refused_on_a_renumbered_card_until_the_lower_ones_are_added(host):
    old = "localhost/old-memcache"
    relabel = f"sed -i /^Version:/s/1.3.0/1.0.0/ {PREFIX}/lib/*/*/memcache_hybrid-*/METADATA"
    host.shell(f"printf 'FROM {IMAGE}\\nRUN {relabel}\\n' | docker build -t {old} -")

    def card_refusals(more):
        old_pool = POOL.replace("host_shm", "device_rdma") + META.replace("1.3.0", "1.0.0")
        host.write("/etc/kvtierd/kvtierd.toml", (old_pool + engine(device=2, more=more)).replace(IMAGE, old))
        return [refusal for refusal in host.json("plan")["refusals"] if refusal["code"].startswith("card.")]

    lower_cards = '["/dev/davinci0", "/dev/davinci1"]'
    (refusal,) = card_refusals("")
    assert refusal["code"] == "card.renumbered"
    assert lower_cards in refusal["hint"]
    assert card_refusals(f"extra_devices = {lower_cards}") == []
