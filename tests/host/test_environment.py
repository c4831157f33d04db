"""What units find in a real container and on the host: CANN's environment, a home, and answers that outlast dockerd."""

import json
import tarfile

from tests.host.engine_image import CANN, IMAGE, INSTRUCTIONS, PYTHON
from tests.host.npu_host import MODEL, POOL

ENGINE = "kvtier-engine-e"
HOME = f"/var/lib/kvtierd/homes/{ENGINE}"


def settings(runner, more=""):
    """Neither ``version`` nor, for an image, ``python`` is written."""
    engine = f'name = "e"\nplugin = "vllm-ascend"\nmodel = "{MODEL}"\ndevices = [0]\nport = 8113'
    return f"{POOL}[meta]\n{runner}\n[[engine]]\n{engine}\n{runner}\n{more}\n"


def in_image(image):
    return f'runner = "docker"\nimage = "{image}"'


def environ(host, pid):
    return dict(entry.split("=", 1) for entry in host.run("cat", f"/proc/{pid}/environ").split("\0") if entry)


def environ_in_container(host):
    first = host.containers()[ENGINE]["State"]["Pid"]
    return environ(host, host.run("pgrep", "--oldest", "--parent", str(first)).strip())


def assert_whole_cann(env):
    assert {"ASCEND_OPP_PATH", "ATB_HOME_PATH"} <= env.keys()
    assert any(entry.endswith("tools/bishengir/bin") for entry in env["PATH"].split(":"))


def not_asked(plan):
    return [note["message"] for note in plan["notes"] if note["code"].endswith("not-asked")]


def pids(units):
    return {name: unit["pid"] for name, unit in units.items()}


def test_an_image_is_asked_and_its_engine_keeps_its_home(host):
    host.start(settings(in_image(IMAGE), 'env = { CUSTOM_PATH = "/ops:$ASCEND_OPP_PATH" }'))
    host.until_ready()
    plan = host.json("plan")
    assert (plan["memcache_version"], not_asked(plan)) == ("1.3.0", [])
    env = environ_in_container(host)
    assert_whole_cann(env)
    assert env["CUSTOM_PATH"] == f"/ops:{env['ASCEND_OPP_PATH']}"

    write = (
        'mkdir -p ~/ascend/log kernel_meta; echo "EZ9999 fault" >~/ascend/log/plog-1.log; touch kernel_meta/a'
    )
    host.run("docker", "exec", ENGINE, "sh", "-ec", write)
    host.run("kvtierctl", "restart", "e")
    before = host.until_ready()
    host.run("docker", "exec", ENGINE, "test", "-e", "kernel_meta/a")
    host.run("kvtierctl", "support-bundle", "--output", "/root/bundle.tar.gz")
    with tarfile.open(host.path("/root/bundle.tar.gz")) as bundle:
        assert b"EZ9999" in bundle.extractfile(f"bundle/logs/homes/{ENGINE}/ascend/log/plog-1.log").read()
    host.run("rm", "/root/bundle.tar.gz")

    # Without dockerd the plan stays as it is, also for a kvtierctl that has no answers of its own.
    host.run("systemctl", "stop", "docker.socket", "docker")
    try:
        host.run("kvtierctl", "reload")
        blind = json.loads(
            host.call("env", "XDG_CACHE_HOME=/run/empty", "kvtierctl", "plan", "--json").stdout
        )
    finally:
        host.run("systemctl", "start", "docker")
    assert blind["units"] == plan["units"]
    assert [refusal["code"] for refusal in blind["refusals"]] == ["docker.down"], (
        "no version or port is in doubt"
    )
    assert not_asked(blind)
    host.run("kvtierctl", "apply", "--yes")
    assert pids(host.until_ready()) == pids(before)


def test_an_image_without_the_entrypoint_gets_cann_from_its_scripts(host):
    changes = [f"--change={line}" for line in INSTRUCTIONS if not line.startswith("ENTRYPOINT")]
    host.run("docker", "import", *changes, "/media/image/image.tar", "localhost/bare:1")
    host.start(settings(in_image("localhost/bare:1")))
    host.until_ready()
    env = environ_in_container(host)
    assert_whole_cann(env)
    assert "/opt/image-only/bin" in env["PATH"].split(":")


def test_an_entrypoint_that_takes_no_command_is_named(host):
    host.run("docker", "import", '--change=ENTRYPOINT ["false"]', "/media/image/image.tar", "localhost/own:1")
    host.write("/etc/kvtierd/kvtierd.toml", settings(in_image("localhost/own:1")))
    assert "entrypoint" in not_asked(host.json("plan"))[0]
    assert host.containers() == {}


def test_an_engine_of_a_user_on_the_host(boot):
    host = boot()
    host.install_engine_on_host()
    host.shell(f"echo 'export READ_BY=$(id -un)' >>{CANN}/set_env.sh")
    host.start(settings(f'python = "{PYTHON}"', 'user = "kvtier-engine"'))
    pid = host.until_ready()[ENGINE]["pid"]
    env = environ(host, pid)
    assert_whole_cann(env)
    assert (env["READ_BY"], env["HOME"]) == ("kvtier-engine", HOME)
    assert host.run("stat", "--dereference", "--format=%U %a", f"/proc/{pid}/cwd") == "kvtier-engine 700\n"
    assert not_asked(host.json("plan")) == []
