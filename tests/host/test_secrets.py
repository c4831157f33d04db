"""Plants a different secret or prompt wherever an operator can put one, and looks for them as a stranger would."""

import json
import re
import secrets
import shutil
import subprocess
import tarfile
from pathlib import Path

from tests.host import search_as_stranger
from tests.host.engine_image import PYTHON
from tests.host.npu_host import META, MODEL, POOL, engine
from tests.host.search_as_stranger import DOCKER_CALLS
from tests.support.installed import debs
from tests.support.packages import released

PLANT_NAMES = (
    "token", "unknown variable", "container-only variable", "proxy password", "docker_args", "api-key", "hf-token",
    "host engine's variable", "drop-in", "config file", "gateway key", "unknown setting", "prompt", "captured prompt",
)  # fmt: skip
BLOCK_KEY = "key of the prompt's block"  # whoever has it can ask the pool for the block
SETTINGS_FILE = "/etc/kvtierd/kvtierd.toml"
IN_CONTAINER, ON_HOST = "kvtier-engine-qwen3", "kvtier-engine-plain"
ENGINE_PORT, GATEWAY_PORT = 8113, 8000
HOST_ADDRESS = "198.51.100.1"
STRANGER = ("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups", "env", "HOME=/nonexistent")
OPERATOR = ("setpriv", "--reuid=4711", "--regid=4711", "--groups=kvtierd", "env", "HOME=/nonexistent")
OTHER_MACHINE = ("nsenter", "--net=/run/netns/other", *STRANGER)
CONNECT_OTHER_MACHINE = f"""
    ip netns add other
    ip link add here type veth peer name there netns other
    ip address add {HOST_ADDRESS}/24 dev here
    ip link set here up
    ip -netns other address add 198.51.100.2/24 dev there
    ip -netns other link set there up
"""


def settings(plants):
    in_container = f"""
ipc = "host"  # for the pool in /dev/shm
docker_args = ["-e", "DB_LOGIN={plants["docker_args"]}"]
args = {{ api-key = "{plants["api-key"]}", hf-token = "{plants["hf-token"]}" }}
[engine.env]
MODELSCOPE_API_TOKEN = "{plants["token"]}"
SITE_LICENCE = "{plants["unknown variable"]}"
XDG_SESSION_COOKIE = "{plants["container-only variable"]}"
https_proxy = "http://me:p@{plants["proxy password"]}@proxy.invalid:3128"
"""
    return f"""{POOL}{META}{engine(more=in_container)}
[[engine]]
name = "plain"
plugin = "vllm-ascend"
python = "{PYTHON}"
model = "{MODEL}"
devices = [1]
port = 8114
args.config = "/etc/kvtierd/tools/plain.yaml"
env.DB_PASSWORD = "{plants["host engine's variable"]}"
[gateway]
host = "0.0.0.0"
port = {GATEWAY_PORT}
api_key_file = "/etc/kvtierd/gateway.key"
"""


def boot_with_gateway(boot, dist):
    host = boot(dist=dist)
    (gateway,) = debs(dist, ("kvtierd-gateway_",))
    host.run(
        "dpkg", "--force-unsafe-io", "--install", f"/mnt/{Path(shutil.copy(gateway, host.guest.shared)).name}"
    )
    host.install_engine_on_host()
    host.write(str(DOCKER_CALLS), "")
    host.write(
        "/usr/local/bin/docker", f'#!/bin/sh\necho "$@" >>{DOCKER_CALLS}\nexec /usr/bin/docker "$@"\n', 0o755
    )
    host.write("/opt/search.py", Path(search_as_stranger.__file__).read_text())
    host.shell(CONNECT_OTHER_MACHINE)
    return host


def start_with_secrets(host, plants):
    # As an editor does, this keeps the mode that the package gave.
    host.path(SETTINGS_FILE).write_text(settings(plants))
    drop_in = f'[[engine]]\nname = "qwen3"\nenv.WANDB_API_KEY = "{plants["drop-in"]}"\n'
    host.write("/etc/kvtierd/conf.d/site.toml", drop_in, 0o640)
    host.write("/etc/kvtierd/tools/plain.yaml", f"api-key: {plants['config file']}\n", 0o600)
    host.write("/etc/kvtierd/gateway.key", f"{plants['gateway key']}\n", 0o600)
    host.run("chgrp", "kvtierd", "/etc/kvtierd/conf.d/site.toml")
    host.run("chown", "kvtier-gateway", "/etc/kvtierd/gateway.key")
    host.run("systemctl", "start", "kvtierd")
    return host.until_ready()


def send_prompt(host, plants):
    """Sends the prompt through the gateway and to an engine, and returns the key of one of its blocks in the pool."""
    body = {"model": MODEL, "prompt": f"{plants['prompt']} " * 40, "max_tokens": 4}
    host.write("/root/request.json", json.dumps(body), 0o600)
    for port, key in ((ENGINE_PORT, "api-key"), (GATEWAY_PORT, "gateway key")):
        host.write("/root/headers", f"Authorization: Bearer {plants[key]}\n", 0o600)
        post = ("curl", "--fail", "--header", "@/root/headers", "--json", "@/root/request.json")
        host.until(lambda: host.call(*post, f"http://127.0.0.1:{port}/v1/completions").returncode == 0)  # noqa: B023
    list_keys = ("curl", "--fail", f"{host.json('plan')['meta']['metrics_url']}/get_all_keys")
    return host.until(lambda: re.findall(r"[0-9a-f]{32,}", host.run(*list_keys)))[-1]


def convert_captured_prompt(host, plants):
    host.write("/srv/captured.jsonl", json.dumps({"prompt": plants["captured prompt"]}) + "\n", 0o600)
    options = ("--input", "/srv/captured.jsonl", "--output", "/srv/qa.jsonl", "--output-format", "qa")
    host.run("kvtierctl", "dataset", "convert", *options, "--min-length", "0")
    assert plants["captured prompt"] in host.run("cat", "/srv/qa.jsonl")


def search(host, plants, who, address, *places):
    """For each place, the names of the plants in each source that could be read."""
    listening = host.run("ss", "--no-header", "--listening", "--tcp", "--numeric").splitlines()
    ports = sorted({int(line.split()[3].rpartition(":")[2]) for line in listening})
    argv = host.argv(*who, "env", "--chdir=/", "python3", "/opt/search.py", address, *places)
    request = json.dumps({"plants": plants, "ports": ports})
    done = subprocess.run(argv, input=request, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def search_what_is_passed_on(host, plants):
    """As ``search``, in a support bundle and in what an operator posts: with valid settings, then with a mistake."""
    texts = {}
    mistake = f'[[engine]]\nname = "qwen3"\nlicence = "{plants["unknown setting"]}"\n'
    for state, drop_in in (("valid", ""), ("invalid", mistake)):
        host.write("/etc/kvtierd/conf.d/zz.toml", drop_in, 0o600)
        for words in (("plan",), ("conf", "check", SETTINGS_FILE)):
            done = host.call("kvtierctl", *words)
            texts[f"{state}: {words[0]}"] = done.stdout + done.stderr
        host.call("kvtierctl", "support-bundle", "--output", f"/root/{state}.tar.gz")
        with tarfile.open(host.path(f"/root/{state}.tar.gz")) as bundle:
            for member in filter(tarfile.TarInfo.isfile, bundle):
                texts[f"{state}: {member.name}"] = bundle.extractfile(member).read().decode(errors="replace")
    host.run("rm", "/etc/kvtierd/conf.d/zz.toml")
    return {source: [name for name in PLANT_NAMES if plants[name] in text] for source, text in texts.items()}


def plant_and_search(host):
    """Returns the plants, and for each place the sources of every plant that was found there."""
    plants = {name: f"p{secrets.token_hex(9)}" for name in PLANT_NAMES}
    start_with_secrets(host, plants)
    plants[BLOCK_KEY] = send_prompt(host, plants)
    convert_captured_prompt(host, plants)
    read = {"bundle": search_what_is_passed_on(host, plants)}
    read |= search(host, plants, STRANGER, "127.0.0.1", "files", "processes", "systemd", "ports")
    read["network"] = search(host, plants, OTHER_MACHINE, HOST_ADDRESS, "ports")["ports"]
    assert f"{GATEWAY_PORT}/" in read["network"], "the other machine reaches this one"
    assert "create" in host.run("cat", str(DOCKER_CALLS))
    found = {}
    for place, sources in read.items():
        for source, names in sources.items():
            for name in names:
                found.setdefault((place, name), []).append(source)
    return plants, found


def test_a_stranger_finds_no_secret_and_no_prompt(boot, dist):
    host = boot_with_gateway(boot, dist)
    plants, found = plant_and_search(host)

    in_container = host.run("docker", "exec", IN_CONTAINER, "env")
    for name in (
        "token",
        "unknown variable",
        "container-only variable",
        "proxy password",
        "docker_args",
        "drop-in",
    ):
        assert plants[name] in in_container, name
    on_host = host.run("cat", f"/proc/{host.units()[ON_HOST]['pid']}/environ")
    assert plants["host engine's variable"] in on_host
    assert host.run("stat", "--format=%a %U %G", SETTINGS_FILE) == "640 root kvtierd\n"
    for verb in (("status",), ("conf", "check", SETTINGS_FILE), ("restart", "plain")):
        host.run(*OPERATOR, "env", "--chdir=/", "kvtierctl", *verb)
    refusal = host.call(*STRANGER, "env", "--chdir=/", "kvtierctl", "status").stderr
    assert "may not use the control socket" in refusal
    assert "settings" not in refusal

    assert not found, "\n".join(f"{name} in {place}: {sources}" for (place, name), sources in found.items())


def test_control_a_stranger_finds_them_on_0_6_0(boot):
    host = boot_with_gateway(boot, released("0.6.0"))
    _, found = plant_and_search(host)
    on_command_lines = ("docker_args", "container-only variable", "api-key", "hf-token")
    in_variables = ("token", "unknown variable", "proxy password", "host engine's variable", "drop-in")
    expected = {
        "processes": on_command_lines,
        "systemd": (*on_command_lines, *in_variables),
        "files": (*on_command_lines, *in_variables, "captured prompt"),
        "bundle": ("unknown variable", "unknown setting"),
        "ports": (BLOCK_KEY,),
    }
    assert {(place, name) for place, names in expected.items() for name in names} <= found.keys(), found
