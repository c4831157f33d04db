"""Units in the containers of a real docker and podman."""

import contextlib
import json
import re
import subprocess

import pytest

from kvtierd.emulator.build import ensure_driver
from tests.host.engine_image import IMAGE, JEMALLOC, PYTHON
from tests.host.npu_host import META, POOL, SETTINGS, engine

ENGINE, META_UNIT = "kvtier-engine-qwen3", "kvtier-meta-main"


def alone(name="qwen3", device=0, more=""):
    """An engine without a pool, which starts sooner."""
    return engine(name, device, f'args = {{ l3 = "off" }}\n{more}')


def first_processes(host, client="docker"):
    return {name: found["State"]["Pid"] for name, found in host.containers(client).items()}


def reason(host, unit):
    return host.units().get(unit, {}).get("reason", "")


def events(host):
    return host.run("kvtierctl", "events", "-n", "300")


def refusals(host):
    return {refusal["code"]: refusal for refusal in host.json("plan")["refusals"]}


@contextlib.contextmanager
def hung_dockerd(host):
    host.run("systemctl", "kill", "--kill-whom=main", "--signal=STOP", "docker")
    try:
        yield
    finally:
        host.run("systemctl", "kill", "--kill-whom=main", "--signal=CONT", "docker")


def test_what_a_container_gets_and_what_it_leaves_on_the_host(host):
    more = 'memory_max = "2GiB"\nnice = 5\nipc = "host"\nenv = { PYTHONPATH = "/mine" }'
    host.shell("mv /usr/local/bin/npu-smi /usr/local/sbin/; rmdir /usr/local/dcmi")
    try:
        host.start(POOL + META + engine(more=more))
        host.until_ready()
        assert not host.path("/usr/local/bin/npu-smi").exists()
        assert not host.path("/usr/local/dcmi").exists()
    finally:
        host.shell("mv -T /usr/local/sbin/npu-smi /usr/local/bin/npu-smi; mkdir -p /usr/local/dcmi")
    found = host.containers()[ENGINE]
    writable = {mount["Destination"]: mount["RW"] for mount in found["Mounts"]}
    assert not any(writable[path] for path in ("/usr/local/sbin/npu-smi", "/var/lib/kvtierd/conf"))
    assert found["HostConfig"]["LogConfig"]["Config"]["max-size"] == "10m"
    assert found["HostConfig"]["IpcMode"] == "host"

    inside = dict(line.split("=", 1) for line in host.run("docker", "exec", ENGINE, "env").splitlines())
    assert {"/mine", "/opt/image-only/python"} <= set(inside["PYTHONPATH"].split(":"))
    assert "/opt/image-only/lib" in inside["LD_LIBRARY_PATH"].split(":")
    assert host.run("docker", "exec", ENGINE, "sh", "-c", "command -v python3").strip() == PYTHON
    assert inside["LD_PRELOAD"] == JEMALLOC
    wrapper = host.units()[ENGINE]["pid"]
    assert not re.search(r"(^|\0)(PYTHONPATH|LD_\w+|HOME)=", host.run("cat", f"/proc/{wrapper}/environ"))

    host.until(lambda: "docker does not enforce memory_max" in reason(host, ENGINE))
    assert "engine.nice-ignored" in [note["code"] for note in host.json("plan")["notes"]]

    # As docker exec and health checks put it there, a process is no child of the container's first one.
    entered = host.call(
        "nsenter", f"--target={found['State']['Pid']}", "--pid", "kvtierctl", "status", "--json"
    )
    assert json.loads(entered.stdout)["error"]["code"] == "control.refused"
    host.run("unshare", "--pid", "--fork", "kvtierctl", "events")


def test_the_tier_outlasts_a_restarted_and_a_hung_dockerd_but_not_a_killed_container(host):
    host.start()
    host.until_ready()
    before = first_processes(host)
    host.run("systemctl", "restart", "docker")
    host.until(lambda: "attaching again" in host.run("kvtierctl", "logs", "qwen3"))
    with hung_dockerd(host):
        host.run("systemctl", "restart", "kvtierd")
        assert "does not answer" in refusals(host)["docker.hung"]["message"]
        host.until(lambda: len(host.units()) == 3 and host.until_ready())
    assert "emptied: from L3" in host.run("kvtierctl", "verify", "qwen3", "--yes")
    assert first_processes(host) == before

    host.run("kill", "-KILL", str(before[META_UNIT]))
    host.until(lambda: "exit 137: kvtierd docker: the container was killed by SIGKILL" in events(host))
    host.until(lambda: "the pool has kept its blocks" in events(host))


@pytest.mark.parametrize("backend", ["systemd", "shim"])
def test_stopped_means_that_the_container_is_gone(host, backend):
    with contextlib.ExitStack() as stack:
        if backend == "shim":
            host.write("/etc/kvtierd/kvtierd.toml", '[daemon]\nbackend = "shim"\n' + alone())
            host.run("systemd-run", "--unit=by-hand", "--collect", "kvtierd")
            stack.callback(host.call, "systemctl", "stop", "by-hand")
        else:
            host.start(alone())
        host.run("kill", "-KILL", str(host.until_ready()[ENGINE]["pid"]))
        host.run("kvtierctl", "stop", "--all")
        assert host.containers() == {}
        assert host.cards.owners() == {}


def test_a_stop_that_docker_cannot_do_is_not_called_done(host):
    host.start(alone())
    wrapper = host.until_ready()[ENGINE]["pid"]
    with hung_dockerd(host):
        host.run("kill", "-KILL", str(wrapper))
        with subprocess.Popen(host.argv("kvtierctl", "stop", "qwen3"), stdout=subprocess.DEVNULL) as stop:
            host.until(lambda: "its container may still run: docker does not answer" in reason(host, ENGINE))
            assert host.units()[ENGINE]["state"] == "stopping"
            host.run("systemctl", "kill", "--kill-whom=main", "--signal=CONT", "docker")
    assert stop.returncode == 0
    assert host.containers() == {}


def test_an_engine_that_is_still_importing_stops_at_once(host):
    host.start(alone(more='env = { STAND_IN_IMPORT_SECONDS = "600" }'))
    host.until(lambda: first_processes(host).get(ENGINE))
    host.run("kvtierctl", "stop", "qwen3")
    assert "exit 143" in events(host), "by SIGTERM, not by SIGKILL after the timeout"


def test_foreign_containers_are_left_alone_and_own_leftovers_replaced(host):
    labels = {"a": [], "b": ["--label=kvtierd.owner=/run/other"], "c": ["--label=kvtierd.owner=/run/kvtierd"]}
    for name, label in labels.items():
        host.run(
            "docker", "run", "-d", "--net=none", f"--name=kvtier-engine-{name}", *label, IMAGE, "sleep", "600"
        )
    before = first_processes(host)
    host.start("".join(alone(name, device) for device, name in enumerate(labels)))
    host.until(lambda: "was not made by kvtierd" in reason(host, "kvtier-engine-a"))
    host.until(lambda: "belongs to the kvtierd of /run/other" in reason(host, "kvtier-engine-b"))
    host.until(lambda: host.units()["kvtier-engine-c"]["state"] == "ready")
    host.run("kvtierctl", "stop", "--all")
    del before["kvtier-engine-c"]
    assert first_processes(host) == before


def test_bad_settings_are_refused_and_harm_nothing(host):
    host.start(alone())
    host.until_ready()
    before = first_processes(host)
    wrong = alone().replace(IMAGE, "localhost/misspelt:1")
    wrong += alone("b", 1, 'mounts = ["/data/misspelt:/data"]') + alone("c", 2, 'user = "nobody"')
    host.write("/etc/kvtierd/kvtierd.toml", wrong)
    found = refusals(host)
    assert "docker pull localhost/misspelt:1" in found["docker.no-image"]["hint"]
    assert "/data/misspelt" in found["docker.no-mount"]["message"]
    assert "user nobody" in found["docker.denied"]["message"]
    assert "misspelt:1 is not on this host" in host.call("kvtierctl", "apply").stderr
    doctor = host.call("kvtierctl", "doctor", "--only", "docker")
    assert doctor.returncode == 1
    assert "misspelt:1" in doctor.stdout
    assert first_processes(host) == before

    # A daemon that starts with these settings runs what it can, and each unit says what it lacks.
    host.start(wrong.replace("qwen3", "a").replace("8113", "8120").replace("[0]", "[3]") + alone())
    for name, words in {
        "a": "docker pull",
        "b": "/data/misspelt",
        "c": "may not use docker's socket",
    }.items():
        host.until(lambda name=name: "cannot help" in reason(host, f"kvtier-engine-{name}"))
        assert words in reason(host, f"kvtier-engine-{name}")
    assert not host.path("/data/misspelt").exists()
    assert first_processes(host) == before


def test_a_late_dockerd_is_waited_for_and_one_without_docker_init_will_do(host):
    host.shell("systemctl stop docker.socket docker; mv /usr/bin/docker-init /usr/bin/docker-init.away")
    try:
        host.start(alone())
        host.until(lambda: "docker's daemon does not run" in reason(host, ENGINE))
        assert "docker.down" in refusals(host)
        host.run("systemctl", "start", "docker")
        host.until_ready()
        assert "running without --init" in host.run("kvtierctl", "logs", "qwen3", "-n", "200")
    finally:
        host.shell("mv /usr/bin/docker-init.away /usr/bin/docker-init")


def test_kvtierd_in_a_container_needs_the_host_s_processes(host):
    host.write("/etc/kvtierd/kvtierd.toml", alone())
    shared = ("/usr/lib/kvtierd", "/usr/bin/kvtierctl", "/usr/bin/docker", "/etc/kvtierd", "/run/docker.sock")
    run = ["docker", "run", "--rm", "--net=host", "--entrypoint=", *(f"-v{path}:{path}" for path in shared)]
    assert "docker.own-pids" in host.call(*run, IMAGE, "kvtierctl", "plan", "--json").stdout
    codes = [
        r["code"]
        for r in json.loads(host.call(*run, "--pid=host", IMAGE, "kvtierctl", "plan", "--json").stdout)[
            "refusals"
        ]
    ]
    assert not [code for code in codes if code.startswith("docker.")]


def test_emulation_works_in_containers(host):
    ensure_driver(host.path("/var/cache/kvtierd/emulator"))  # the guest has no compiler
    plain = 'docker_args = ["--entrypoint="]\n'  # the image's would put its own CANN first
    reference = f'[[engine]]\nname = "ref"\nplugin = "refengine"\nrunner = "docker"\nimage = "{IMAGE}"\n'
    reference += 'env = { PYTHONPATH = "/opt/refengine" }\n'
    host.start('[node]\nseries = "emulated"\n' + POOL + META + plain + reference + plain)
    host.until_ready(60)
    assert first_processes(host).keys() == {META_UNIT, "kvtier-pool-0", "kvtier-engine-ref"}
    assert "emptied: from L3" in host.run("kvtierctl", "verify", "ref", "--yes")


def test_a_shutdown_drains_the_engine_before_the_pool_and_docker_stop(boot):
    host = boot()
    host.start()
    host.until_ready()
    host.shell("mkdir -p /var/log/journal; journalctl --flush")
    host.guest.reboot()
    log = host.run("journalctl", "--output=cat")
    steps = (
        "stopping: finishing running requests",
        f"Stopped {ENGINE}.service",
        f"Stopping {META_UNIT}.service",
        f"Stopped {META_UNIT}.service",
        "Stopping docker.service",
    )
    places = [log.index(step) for step in steps]
    assert places == sorted(places)
    assert "second stop signal" not in log


def test_podman_works_under_the_shipped_service(boot):
    host = boot(client="podman")
    variables = 'docker_args = ["-e", "A=a b", "--env=XDG_B= \'b\' #", "-eCONTAINER_HOST=ssh://c.invalid", "-e", "LD_D="]\n'
    host.start('[node]\ncontainer_client = "podman"\n' + SETTINGS + variables)
    wrapper = host.until_ready()[ENGINE]["pid"]
    inside = set(host.containers("podman")[ENGINE]["Config"]["Env"])
    assert {"A=a b", "XDG_B= 'b' #", "CONTAINER_HOST=ssh://c.invalid", "LD_D="} <= inside
    assert "emptied: from L3" in host.run("kvtierctl", "verify", "qwen3", "--yes")
    host.run("kvtierctl", "purge", "--yes")
    host.run("kill", "-KILL", str(wrapper))
    host.run("kvtierctl", "stop", "--all")
    assert host.containers("podman") == {}
