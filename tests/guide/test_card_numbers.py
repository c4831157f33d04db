"""Real MemCache wheels on the guide's cards 2 and 3, with the cards and numbers that the planner gives a container."""

import contextlib
import re
import subprocess
from pathlib import Path

import pytest

from kvtierd.emulator.build import ensure_driver
from kvtierd.plugins import load_plugins
from tests.support.interpreters import MEMCACHE_PYTHON
from tests.support.plan_lab import configured, engine, host, plan
from tests.support.real_tier import SCRIPTS, RealTier
from tests.versions import wheels

pytestmark = [pytest.mark.real, pytest.mark.release]
ALL_CARDS = [f"/dev/davinci{number}" for number in range(8)]
VISIBLE = "ASCEND_RT_VISIBLE_DEVICES"


@pytest.fixture(scope="module")
def driver(tmp_path_factory):
    return ensure_driver(tmp_path_factory.mktemp("driver"))


@pytest.fixture(scope="module")
def ordinary_pages(tmp_path_factory):
    library = tmp_path_factory.mktemp("pages") / "ordinary_pages.so"
    source = Path(wheels.__file__).with_name("ordinary_pages.c")
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source], check=True)
    return library


@pytest.fixture
def tier(driver, tmp_path):
    with contextlib.closing(RealTier(tmp_path / "tier", driver)) as made:
        yield made


def plan_on_cards_2_and_3(tier, version, extra_devices):
    vllm = {"plugin": "vllm-ascend", "version": "0.13.0", "model": "/m", "args": {"tensor-parallel-size": 2}}
    container = {"runner": "docker", "image": "engine:1", "extra_devices": extra_devices}
    ports = {"port": tier.meta_port, "config_store_port": tier.store_port, "metrics_port": tier.metrics_port}
    settings = configured(
        pool={"dram": "2GiB"},
        paths={"logs": str(tier.work)},
        meta={"version": version, "endpoint": "direct", **ports},
        engine=[engine(devices=[2, 3], **vllm, **container)],
    )
    inventory = host("a2-8cards")
    installs = tuple(each.model_copy(update={"memcache_version": version}) for each in inventory.memcache)
    return plan(settings, inventory.model_copy(update={"memcache": installs}), load_plugins().bounded)


def as_in_its_container(unit):
    """The variables with which the emulated driver shows what the real one would show in the unit's container."""
    cards = sorted(re.findall(r"--device /dev/davinci(\d)", " ".join(unit.argv)))
    selection = {VISIBLE: unit.env[VISIBLE]} if VISIBLE in unit.env else {}
    return {"KVTIERD_EMULATOR_CARDS": ",".join(cards), **selection}


def written(tier, made, name):
    """The path of a copy of the plan's file."""
    (content,) = (file.content for file in made.files if file.path.endswith(name))
    (tier.work / name).write_text(content)
    return str(tier.work / name)


def start_meta(tier, made):
    (tier.work / "memcache").mkdir()  # for its logs
    env = {"MMC_META_CONFIG_PATH": written(tier, made, "mmc-meta.conf")}
    tier.await_health(tier.spawn("meta", [MEMCACHE_PYTHON, str(SCRIPTS / "run_meta.py")], env))


def start_rank(tier, number, env):
    """Joins with memory, by its number among the engine's workers, as vllm-ascend does."""
    argv = [MEMCACHE_PYTHON, str(SCRIPTS / "run_pool.py"), "--device", str(number)]
    return tier.spawn(f"rank-{number}", argv, env)


@pytest.mark.parametrize(
    ("version", "extra_devices", "joins"),
    [
        pytest.param("1.0.0", [], False, id="1.0.0-renumbered"),
        pytest.param("1.0.0", ALL_CARDS, True, id="1.0.0-as-the-guide"),
        pytest.param("1.0.0", ALL_CARDS[:2], True, id="1.0.0-as-the-refusal-advises"),
        pytest.param("1.3.0", [], True, id="1.3.0-renumbered"),
        pytest.param("1.3.0", ALL_CARDS, True, id="1.3.0-as-the-guide"),
    ],
)
def test_the_plan_is_refused_exactly_where_memcache_cannot_join(
    version, extra_devices, joins, tier, ordinary_pages, monkeypatch
):
    made = plan_on_cards_2_and_3(tier, version, extra_devices)
    assert [refusal.code for refusal in made.refusals] == ([] if joins else ["card.renumbered"])

    if not wheels.directory_of(version).is_dir():
        wheels.install(version)
    monkeypatch.setenv("PYTHONPATH", str(wheels.directory_of(version)))
    env = as_in_its_container(made.unit("kvtier-engine-e"))
    env["LD_PRELOAD"] = str(ordinary_pages)
    env["MMC_LOCAL_CONFIG_PATH"] = written(tier, made, "mmc-local.conf")
    start_meta(tier, made)
    if joins:
        for number in range(2):
            start_rank(tier, number, env).await_output("kvtierd-pool ready", 60)
    else:
        rank = start_rank(tier, 0, env)
        rank.await_output("init was refused", 60)
        assert "PrepareOpenDevice failed" in rank.output()
