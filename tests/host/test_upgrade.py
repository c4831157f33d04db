"""From each release's .deb to this one, with MetaService and engine in containers."""

from __future__ import annotations

import pytest

from kvtierd import __version__
from tests.host.engine_image import PYTHON
from tests.host.npu_host import META, MODEL, POOL, engine
from tests.support.packages import released
from tests.support.releases import BEFORE_0_3, BEFORE_0_4, RELEASES

ENGINE, METASERVICE = "kvtier-engine-qwen3", "kvtier-meta-main"
# The first release neither mounts the model nor takes the engine's interpreter from [meta].
# An engine that a release has started can be flushed only in developer mode, which their quick starts turn on.
SETTINGS = (POOL + META) + engine(
    more=f'python = "{PYTHON}"\nmounts = ["{MODEL}:{MODEL}:ro"]\nenv = {{ VLLM_SERVER_DEV_MODE = "1" }}'
)


def share_cards(host, shared):
    for die in range(8):
        host.cards.set(die, shared=shared)


def processes(host):
    """The pids of the units, once they are ready, and of their containers."""
    units = {name: unit["pid"] for name, unit in host.until_ready().items()}
    return units, {name: container["State"]["Pid"] for name, container in host.containers().items()}


# The first and the last release, and the one whose fault with a spare card an upgrade must not correct.
CHECKED_RELEASES = ("0.1.0", "0.3.0", list(RELEASES)[-1])


@pytest.mark.parametrize(
    "release",
    [pytest.param(each, marks=() if each in CHECKED_RELEASES else pytest.mark.search) for each in RELEASES],
)
def test_an_upgrade_restarts_no_container(boot, dist, release):
    host = boot(dist=released(RELEASES[release]))
    before_0_3 = release in BEFORE_0_3
    share_cards(host, before_0_3)  # those daemons claim every card, and no engine would get one
    # 0.3.0 takes this card, the first of the container, for the engine's own. Only the next start may correct that.
    with_spare_card = SETTINGS.replace("devices = [0]", 'devices = [1]\nextra_devices = ["/dev/davinci0"]')
    host.start(SETTINGS if before_0_3 else with_spare_card)
    cards = [0] if before_0_3 else [0, 1]
    before = _, containers = processes(host)
    assert containers.keys() == {ENGINE, METASERVICE}
    old_daemon = host.run("systemctl", "show", "-P", "MainPID", "kvtierd")

    host.install(dist)
    host.until(lambda: f"kvtierd {__version__} in" in host.run("cat", "/var/lib/kvtierd/plan.json"))
    host.until(lambda: "the endpoint still runs" in host.call("kvtierctl", "status").stdout)
    if release in BEFORE_0_4:
        host.until(lambda: "started before the last upgrade" in host.call("kvtierctl", "status").stdout)
    assert host.run("systemctl", "show", "-P", "MainPID", "kvtierd") != old_daemon
    share_cards(host, False)
    assert host.cards.owners() == {card: [containers[ENGINE]] for card in cards}
    engines_card = 0 if release in BEFORE_0_4 else 1
    assert engines_card in host.cards.in_use()
    assert processes(host) == before

    host.run("kvtierctl", "apply")
    assert "emptied: from L3" in host.run("kvtierctl", "verify", "qwen3", "--yes")
    host.run("kvtierctl", "purge", "--yes")
    host.run("systemctl", "restart", "kvtierd")
    host.until_ready()
    host.run("kvtierctl", "apply")
    assert processes(host) == before
    assert host.json("status")["problems"] == []

    lacks_init = not host.containers()[ENGINE]["HostConfig"].get("Init")
    assert lacks_init == before_0_3
    host.run("kvtierctl", "stop", "qwen3")
    assert host.containers().keys() == {METASERVICE}
    host.run("kvtierctl", "start", "qwen3")
    units, now = processes(host)
    assert host.containers()[ENGINE]["HostConfig"]["Init"], "the next start has today's form"
    assert host.cards.in_use() == cards[-1:]
    assert now[METASERVICE] == containers[METASERVICE]
    assert "emptied: from L3" in host.run("kvtierctl", "verify", "qwen3", "--yes")

    # The release's own wrapper cannot remove its container when it is killed.
    host.shell(f"kill -KILL {units[METASERVICE]}; kvtierctl stop --all")
    assert host.containers() == {}
