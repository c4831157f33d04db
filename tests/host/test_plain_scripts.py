"""The scripts of ``plan --scripts`` for the quick start's settings, with the real docker and without kvtierd."""

import json
import re

import pytest

from tests.host.engine_image import IMAGE, JEMALLOC
from tests.host.npu_host import POOL
from tests.support.guest import ROOT

SETTINGS, _FOR_A3 = re.findall(r"(?s)```toml\n(.*?)```", (ROOT / "docs/quickstart.md").read_text())
ENGINE_URL = "http://127.0.0.1:8113"


def plan_engine(host):
    """Returns the planned engine's words and variables, whatever their order."""
    plan = host.json("plan")
    assert plan["refusals"] == []
    (unit,) = (unit for unit in plan["units"] if unit["kind"] == "engine")
    return sorted(unit["argv"]), unit["env"], unit["kv_keys"]


def start_script(host, name, is_ready):
    host.run("systemd-run", f"--unit=plain-{name}", f"/opt/plain/{name}.sh")

    def has_started():
        log = host.run("journalctl", "--output=cat", f"--unit=plain-{name}")
        assert host.call("systemctl", "is-active", f"plain-{name}").returncode == 0, log
        return is_ready(log)

    host.until(has_started)


def ask(host):
    """Returns the answer's text and its cached tokens, after emptying the engine's own cache."""
    host.run("curl", "-fsS", "-X", "POST", f"{ENGINE_URL}/reset_prefix_cache")
    request = {"model": "qwen3", "prompt": "the parties agree " * 40, "max_tokens": 8, "temperature": 0}
    answer = json.loads(
        host.run("curl", "-fsS", "--json", json.dumps(request), f"{ENGINE_URL}/v1/completions")
    )
    details = answer["usage"].get("prompt_tokens_details") or {}
    return answer["choices"][0]["text"], details.get("cached_tokens", 0)


@pytest.mark.parametrize("placement", ["engine", "standalone"])
def test_the_scripts_serve_a_hit_after_kvtierd_is_removed(boot, placement):
    host = boot()
    has_holder = placement == "standalone"
    host.run("docker", "tag", IMAGE, "vllm-memcache")
    host.write("/etc/kvtierd/kvtierd.toml", SETTINGS)
    # The guest has no RDMA, no hugepages and little memory. A holder shares the engine's card.
    guest = f'{POOL}placement = "{placement}"\n[meta]\nprivileged = {json.dumps(has_holder)}\n'
    guest += 'runner = "docker"\nimage = "vllm-memcache"\n'  # the package's MemCache goes with the package
    if has_holder:
        guest += '[[engine]]\nname = "qwen3"\nprivileged = true\nipc = "host"\n'
    host.write("/etc/kvtierd/conf.d/the-guest.toml", guest)
    host.run("kvtierctl", "plan", "--scripts", "/opt/plain")

    # kvtierd finds this variable at each start. The script has it written out, and so has what import returns.
    host.write("/etc/kvtierd/kvtierd.toml", f'{SETTINGS}[engine.env]\nLD_PRELOAD = "{JEMALLOC}"\n')
    planned = plan_engine(host)
    host.write("/etc/kvtierd/kvtierd.toml", host.json("import", "/opt/plain/engine-qwen3.sh")["settings"])
    assert plan_engine(host) == planned

    host.shell("dpkg --purge $(dpkg-query --show --showformat='${Package} ' 'kvtierd*')")

    def answers(url):
        return lambda _log: host.call("curl", "-f", f"{url}/health").returncode == 0

    scripts = {"meta": answers("http://127.0.0.1:8000")}
    if has_holder:
        scripts["pool-0"] = lambda log: "kvtierd-pool ready" in log
    scripts["engine-qwen3"] = answers(ENGINE_URL)
    for name, is_ready in scripts.items():
        start_script(host, name, is_ready)
    text, cached_tokens = ask(host)
    assert cached_tokens == 0
    assert host.until(lambda: (answer := ask(host))[1] and answer[0]) == text

    for name in reversed(scripts):
        host.run("systemctl", "kill", "--signal=INT", f"plain-{name}")
        host.until(lambda name=name: f"plain-{name}" not in host.containers())
