"""From the previous release's .deb to this one, with MetaService and engine in containers."""

from kvtierd import __version__
from tests.host.engine_image import PYTHON
from tests.host.npu_host import META, MODEL, POOL, engine
from tests.support.packages import released

ENGINE, METASERVICE = "kvtier-engine-qwen3", "kvtier-meta-main"
SETTINGS = (POOL + META) + engine(more=f'python = "{PYTHON}"\nmounts = ["{MODEL}:{MODEL}:ro"]')


def processes(host):
    """The pids of the units, once they are ready, and of their containers."""
    units = {name: unit["pid"] for name, unit in host.until_ready().items()}
    return units, {name: container["State"]["Pid"] for name, container in host.containers().items()}


def test_an_upgrade_restarts_no_container(boot, dist):
    host = boot(dist=released())
    host.start(SETTINGS.replace("devices = [0]", 'devices = [1]\nextra_devices = ["/dev/davinci0"]'))
    before = _, containers = processes(host)
    assert containers.keys() == {ENGINE, METASERVICE}
    old_daemon = host.run("systemctl", "show", "-P", "MainPID", "kvtierd")

    host.install(dist)
    host.until(lambda: f"kvtierd {__version__} in" in host.run("cat", "/var/lib/kvtierd/plan.json"))
    host.until(lambda: "the endpoint still runs" in host.call("kvtierctl", "status").stdout)
    assert host.run("systemctl", "show", "-P", "MainPID", "kvtierd") != old_daemon
    assert host.cards.owners() == {card: [containers[ENGINE]] for card in (0, 1)}
    assert 1 in host.cards.in_use()
    assert processes(host) == before

    host.run("kvtierctl", "apply")
    assert "emptied: from L3" in host.run("kvtierctl", "verify", "qwen3", "--yes")
    host.run("kvtierctl", "purge", "--yes")
    host.run("systemctl", "restart", "kvtierd")
    host.until_ready()
    host.run("kvtierctl", "apply")
    assert processes(host) == before
    assert host.json("status")["problems"] == []

    host.run("kvtierctl", "stop", "qwen3")
    assert host.containers().keys() == {METASERVICE}
    host.run("kvtierctl", "start", "qwen3")
    units, now = processes(host)
    assert host.containers()[ENGINE]["HostConfig"]["Init"]
    assert host.cards.in_use() == [1]
    assert now[METASERVICE] == containers[METASERVICE]
    assert "emptied: from L3" in host.run("kvtierctl", "verify", "qwen3", "--yes")

    # The release's own wrapper cannot remove its container when it is killed.
    host.shell(f"kill -KILL {units[METASERVICE]}; kvtierctl stop --all")
    assert host.containers() == {}
