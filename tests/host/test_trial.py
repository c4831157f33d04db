"""``kvtierctl trial`` with real containers and systemd: the mistakes of a first day, and the guards of a live host."""

import json
import re
import subprocess

import pytest

from tests.host.engine_image import IMAGE, PREFIX, PYTHON
from tests.host.npu_host import META, POOL, SETTINGS, engine
from tests.host.upstream_image import UPSTREAM_IMAGE, build_upstream_image
from tests.support.releases import CHECKOUT

ASKED_META = META.replace('version = "1.3.0"', "")
RANKS = "kvtier-trial-engine-qwen3"
# With this file, the ranks' interpreter waits before it does anything.
STALL = "import sys, time\nif 'run_ranks' in ' '.join(sys.orig_argv):\n    time.sleep(600)\n"


def list_traces(host):
    """Lists everything of which a trial could leave something."""
    return host.shell("""
        find /var/lib/kvtierd /run/kvtierd /dev/shm /tmp -path '*trial*' -o -name 'memfabric*' -o -name 'mmc_meta*'
        docker ps --all --quiet --filter name=trial
        systemctl list-units --all --no-legend 'kvtier-trial-*'
    """)


def run_trial(host, settings, *options):
    host.write("/etc/kvtierd/kvtierd.toml", settings)
    before = list_traces(host)
    done = host.call("kvtierctl", "trial", "--json", *options, timeout=400)
    print(done.stdout, done.stderr)
    result = json.loads(done.stdout)
    assert done.returncode == (0 if result["passed"] else 1)
    assert list_traces(host) == before
    return result


def start_stalled_trial(host):
    """Starts a trial whose ranks stall in their container. Returns its client, and its process id in the guest."""
    host.write("/data/stall/sitecustomize.py", STALL)
    stalled = engine(more='mounts = ["/data/stall:/stall"]\nenv.PYTHONPATH = "/stall"')
    host.write("/etc/kvtierd/kvtierd.toml", POOL + META + stalled)
    argv = host.argv("sh", "-c", "echo $$; exec kvtierctl trial --json")
    trial = subprocess.Popen(argv, stdout=subprocess.PIPE, text=True)
    pid = trial.stdout.readline().strip()
    host.until(lambda: RANKS in host.run("docker", "ps"))
    return trial, pid


def test_a_holder_and_two_cards_pass_over_sdma_until_the_driver_is_old(boot):
    host = boot(series="A3")
    pool = POOL.replace("host_shm", "device_sdma").replace('dram = "256MiB"', 'dram = "1GiB"')
    chip = 'env.KVTIERD_EMULATOR_SOC = "Ascend910_9391"\n'
    two_cards = engine(device=2, more=f'{chip}ipc = "host"').replace("[2]", "[2, 3]")
    settings = pool + META + chip + two_cards
    host.cards.set(9, leftover_mb=50_000)  # as of an engine, so that the page cache must stay

    result = run_trial(host, settings)
    assert result["passed"]
    details = {step["name"]: step["detail"] for step in result["steps"]}
    assert "page cache was kept" in details["memory"]
    assert "2 blocks written" in details["endpoint: engine-qwen3"]
    assert {claim["die"] for claim in host.cards.claims()} == {0, 2, 3}

    host.write(
        "/usr/local/Ascend/driver/version.info", "Version=25.3.0\nInnerversion=V100R001C23SPC001B220\n"
    )
    error = run_trial(host, settings)["error"]
    assert error["code"] == "memcache.old-driver"
    assert "25.5" in error["hint"]


@pytest.fixture(scope="module")
def upstream_image(shared_host):
    build_upstream_image(shared_host)
    return UPSTREAM_IMAGE


def test_upstreams_image_passes_although_its_torch_fails_without_the_driver(host, upstream_image):
    control = host.call("docker", "run", "--rm", upstream_image, "python3", "-c", "import memcache_hybrid")
    assert "torch_npu" in control.stderr

    assert run_trial(host, (POOL + ASKED_META + engine()).replace(IMAGE, upstream_image))["passed"]


@pytest.mark.parametrize("check", ["docker.threads", "docker.memcache"])
def test_doctor_accepts_upstreams_image(host, upstream_image, check):
    host.write("/etc/kvtierd/kvtierd.toml", (POOL + ASKED_META + engine()).replace(IMAGE, upstream_image))
    host.run("kvtierctl", "plan")

    def read_verdict():
        (result,) = host.json("doctor", "--only", check)["checks"]
        print(result["found"])
        return result["severity"] != "unknown" and result["severity"]  # doctor waits only for seconds

    assert host.until(read_verdict) == "ok"


def test_unequal_versions_are_named_by_the_plan_or_by_memcache(host, upstream_image):
    error = run_trial(host, POOL + ASKED_META + engine().replace(IMAGE, upstream_image))["error"]
    assert error["code"] == "memcache.unequal-versions"
    assert {"1.2.0", "1.3.0"} <= set(re.findall(r"\d\.\d\.\d", error["message"]))

    error = run_trial(host, POOL + ASKED_META.replace(IMAGE, upstream_image) + engine())["error"]
    assert error["code"] == "memcache.unequal-versions"
    assert "its first error" in error["message"]


def test_an_image_without_memcache_is_named(host):
    bare = "localhost/without-memcache"
    host.shell(
        f"printf 'FROM {IMAGE}\\nRUN rm -r {PREFIX}/lib/*/*/memcache_hybrid*\\n' | docker build -t {bare} -"
    )

    error = run_trial(host, POOL + META + engine().replace(IMAGE, bare))["error"]
    assert error["code"] == "memcache.missing"
    assert "engine-qwen3" in error["message"]

    error = run_trial(host, (POOL + ASKED_META + engine()).replace(IMAGE, bare))["error"]
    assert "memcache-hybrid" in error["hint"]
    assert bare in error["message"]


def test_a_card_in_use_is_named_and_left_alone(host):
    driver = "/usr/local/Ascend/driver/lib64"
    options = f"--device /dev/davinci0 --device /dev/davinci_manager -v {driver}:{driver}"
    use = "import time, torch_npu; torch_npu.set_device(); time.sleep(900)"
    container = host.shell(f"docker run -d {options} {IMAGE} python3 -c '{use}'")
    host.until(lambda: host.cards.in_use() == [0])
    claims = host.cards.claims()

    error = run_trial(host, SETTINGS)["error"]
    assert error["code"] == "trial.card-in-use"
    assert container[:12] in error["why"]
    assert host.cards.claims() == claims

    assert run_trial(host, POOL + META + engine(device=1))["passed"]
    assert host.cards.in_use() == [0]


def test_too_little_memory_is_named_before_anything_starts(host):
    error = run_trial(host, SETTINGS.replace('host_free = "256MiB"', 'host_free = "64TiB"'))["error"]
    assert error["code"] == "trial.memory"

    too_large = SETTINGS.replace('host_reserve = "1GiB"', 'host_reserve = "64TiB"')
    assert run_trial(host, too_large, "--full")["error"]["code"] == "memory.host-starves"
    assert host.cards.claims() == []


def test_a_metaservice_that_was_started_by_hand_is_left_alone(host):
    host.write("/data/by-hand/meta.conf", "ock.mmc.meta_service_url = tcp://127.0.0.1:5000\n")
    options = "--name by-hand --net=host -v /data:/data -e MMC_META_CONFIG_PATH=/data/by-hand/meta.conf"
    host.shell(
        f"docker run -d {options} {IMAGE} python3 -c 'import memcache_hybrid as m; m.MetaService.main()'"
    )
    host.until(lambda: host.call("curl", "-fsS", "http://127.0.0.1:8000/health").returncode == 0)

    error = run_trial(host, SETTINGS)["error"]
    assert error["code"] == "trial.pool-runs"
    assert f"pid {host.containers()['by-hand']['State']['Pid']})" in error["message"]


def test_a_trial_gives_way_to_the_daemon(host):
    trial, _ = start_stalled_trial(host)
    host.start()

    assert json.loads(trial.communicate(timeout=180)[0])["error"]["code"] == "trial.pool-due"
    host.until_ready()
    # The daemon keeps an empty lock file for every service that it has looked at.
    # The guest sees the checkout too, which may lie in /tmp.
    harmless = ("/run/kvtierd/systemd/", f"{CHECKOUT}/")
    traces = [line for line in list_traces(host).splitlines() if not line.startswith(harmless)]
    assert [line for line in traces if "trial" in line] == []
    assert host.containers().keys() == {"kvtier-meta-main", "kvtier-engine-qwen3"}


def test_the_next_trial_removes_containers_that_have_outlived_everything(host):
    before = list_traces(host)
    trial, pid = start_stalled_trial(host)
    host.shell(f"kill -KILL $(cat /proc/{pid}/task/{pid}/children) {pid}")
    trial.communicate(timeout=60)
    host.run("systemctl", "kill", "--signal=KILL", RANKS)
    assert RANKS in host.run("docker", "ps")

    host.write("/etc/kvtierd/kvtierd.toml", SETTINGS)
    result = host.json("trial")
    assert (result["steps"][0]["name"], result["passed"]) == ("leftovers", True), result
    assert list_traces(host) == before


def test_processes_of_another_user_on_the_host_leave_no_lock(boot):
    host = boot()
    host.install_engine_on_host()
    meta = f'[meta]\npython = "{PYTHON}"\nuser = "kvtier-engine"\n'

    assert run_trial(host, f'{POOL}placement = "standalone"\n{meta}')["passed"]
