"""The settings of a starting daemon, with the real planner, history and stored files. Only the units are stand-ins."""

import asyncio
import shutil
from unittest import mock

import pytest

from kvtierd.base.files import LOCK_NAME
from kvtierd.cli import main
from kvtierd.cli.hugepages import HugepagesAction, hugepages
from kvtierd.node import apply as apply_module
from kvtierd.node.settings_watch import SettingsWatch
from kvtierd.rollout.boot_settings import choose_settings
from kvtierd.rollout.records import RolloutRecord
from kvtierd.rollout.settings_recorder import SettingsRecorder
from kvtierd.settings.load import InvalidSettingsError
from kvtierd.settings.runtime_dir import find_node_value
from tests.support.mentions import InOrder
from tests.support.node_lab import make_applier, node_from_file
from tests.unit.node.apply_lab import write_settings

pytestmark = pytest.mark.slow

META = "kvtier-meta-main"


def with_key(key):
    return f'[[engine]]\nname = "ref"\nplugin = "refengine"\nport = 18113\nenv.API_KEY = "{key}"\n'


class Host:
    """Its settings differ in evict_high. Those with 90 have proved good."""

    def __init__(self, directory):
        self.file = write_settings(directory / "s.toml")
        self.runtime = directory / "runtime"

    async def start_daemon(self):
        start = choose_settings(self.file)
        self.runtime.mkdir(exist_ok=True)
        (self.runtime / LOCK_NAME).touch()
        start.record_start()
        with mock.patch("tests.support.node_lab.load_settings", return_value=start.settings):
            self.node = node_from_file(self.file)
        self.node.fallback = start.fallback
        self.watch = SettingsWatch(self.node)
        self.applier = make_applier(self.node)
        self.changes = RolloutRecord()
        self.keeper = SettingsRecorder(self.node, self.changes)
        await self.applier.reload(False, is_first=True)
        await self.round(proves=True)

    async def apply(self, high, more="", *, proves=True, restarts=True):
        write_settings(self.file, high=high, more=more)
        await self.applier.reload(restarts)
        if restarts:
            await self.round(proves=proves)

    async def round(self, *, proves):
        self.node.supervisor.run(self.node.plan.units)
        for view in self.node.supervisor.views():
            self.changes.get_or_add(view.id).good_instance = view.instance
        if not proves:
            self.node.supervisor.change(META, state="starting")
        self.keeper.run_round()
        await self.keeper.job.wait()

    def edit(self, old, new):
        assert old in self.file.read_text()
        self.file.write_text(self.file.read_text().replace(old, new))

    def misspell(self):
        self.edit("dram =", "drma =")

    def reboot(self):
        shutil.rmtree(self.runtime)

    def refusal(self):
        with pytest.raises(InvalidSettingsError) as refused:
            choose_settings(self.file)
        assert "kvtierctl rollback" in refused.value.hint
        return refused.value.why

    async def problems(self):
        await self.watch.refresh()
        problems = filter(None, (self.watch.problem, self.node.plan_problem))
        return [*(problem.text for problem in problems), *filter(None, [self.watch.note])]


@pytest.fixture
async def host(tmp_path, monkeypatch):
    monkeypatch.setattr(apply_module, "prepare_emulation", lambda _: None)
    monkeypatch.setattr("kvtierd.base.tasks.BRIEF_WAIT_SECONDS", 60)
    made = Host(tmp_path)
    await made.start_daemon()
    return made


async def test_a_boot_runs_the_newest_good_settings_until_valid_ones_are_applied(host):
    await host.apply(85)
    await host.apply(80, proves=False)
    host.misspell()
    written = host.file.read_bytes()
    host.reboot()
    for _ in range(2):
        await host.start_daemon()
        assert host.node.settings.pool.evict_high == 85
    with pytest.raises(InvalidSettingsError):
        await host.applier.reload(True)
    assert await host.problems() == [
        InOrder(f"{host.file}:8", "drma", "rollback --last-good", "kvtierctl apply")
    ]
    assert host.file.read_bytes() == written

    write_settings(host.file, high=70)
    assert await host.problems() == [InOrder("valid again", "kvtierctl apply")]
    await host.apply(70)
    assert await host.problems() == []
    host.misspell()
    assert host.refusal() == InOrder("first start after a boot")


async def test_a_valid_edit_takes_effect_at_a_boot(host):
    write_settings(host.file, high=70)
    host.reboot()
    await host.start_daemon()
    assert (host.node.settings.pool.evict_high, await host.problems()) == (70, [])


async def test_a_restart_of_the_daemon_is_no_boot_also_after_an_earlier_release(host):
    host.misspell()
    assert host.refusal() == InOrder("first start after a boot")
    (host.runtime / "boot.json").unlink()
    assert host.refusal() == InOrder("first start after a boot")


async def test_a_boot_is_noticed_although_the_runtime_directory_has_outlasted_it(host, monkeypatch):
    host.misspell()
    monkeypatch.setattr("kvtierd.rollout.boot_record.kernel_boot_id", lambda: "the next boot")
    assert choose_settings(host.file).fallback is not None


@pytest.mark.parametrize(
    ("mistake", "why"),
    [
        (lambda host: host.file.unlink(), "removed"),
        (lambda host: host.file.write_text("[no"), "no longer says where"),
        (lambda host: host.edit('/state"', '/staet"'), "none that proved good"),
        (lambda host: (host.node.state_dir / "history.json").write_text("{"), "cannot be used"),
        (lambda host: (host.node.state_dir / "history.json").chmod(0o666), "not a private file"),
        (lambda host: host.edit("[node]", '[node]\nname = "other"'), "and this is other"),
        (
            lambda host: setattr(host, "file", host.file.rename(host.file.with_name("t.toml"))),
            "is the state of",
        ),
    ],
)
async def test_a_boot_without_its_file_or_its_own_state_fails(host, mistake, why):
    host.misspell()
    host.reboot()
    assert choose_settings(host.file).fallback is not None
    mistake(host)
    assert why in host.refusal()


async def test_the_state_of_a_host_with_another_host_name_is_not_taken(host, monkeypatch):
    host.misspell()
    host.reboot()
    monkeypatch.setattr("socket.gethostname", lambda: "the-clone")
    assert host.refusal() == InOrder("this is the-clone")


@pytest.mark.parametrize(
    ("text", "name"),
    [
        ('[ndoe\nnmae = "a  # ours\n[[engine]]\nname = "e"', "a"),
        ('node = { series = "A3", name = "a" }', "a"),
        ('[node]\nname = "a"\nname = "of a table whose header is lost"', "a"),
        ('[node]\n# name = "a"\n[cluster]\nname = "c"', None),
    ],
)
def test_the_name_is_found_in_an_invalid_file(tmp_path, text, name):
    file = tmp_path / "s.toml"
    file.write_text(text)
    assert find_node_value(file, "name", {}) == name


@pytest.mark.parametrize(("key", "high"), [("first-key", 85), ("second-key", 80)])
async def test_a_replaced_key_does_not_come_back(host, key, high):
    await host.apply(85, with_key("first-key"))
    await host.apply(80, with_key(key), proves=False)
    host.misspell()
    host.reboot()
    settings, fallback = choose_settings(host.file)
    assert (settings.engine[0].env["API_KEY"], settings.pool.evict_high) == (key, high)
    assert ("--last-good" in fallback.command) == (key == "first-key")


async def test_nor_does_one_that_a_reload_has_replaced(host):
    await host.apply(85, with_key("first-key"))
    await host.apply(85, with_key("second-key"), restarts=False)
    host.misspell()
    host.reboot()
    assert host.refusal() == InOrder("engine.ref.env.API_KEY")


async def test_the_boot_service_reserves_the_hugepages_of_the_same_settings(host, monkeypatch):
    planned = []

    async def plan(settings, _plugins):
        planned.append(settings.pool.evict_high)
        return host.node.plan, None

    monkeypatch.setattr("kvtierd.node.planning.host_plan.plan_this_host", plan)
    write_settings(host.file, high=70)
    host.misspell()
    with pytest.raises(InvalidSettingsError):
        await asyncio.to_thread(hugepages, HugepagesAction.RESERVE, host.file)
    host.reboot()
    await asyncio.to_thread(hugepages, HugepagesAction.RESERVE, host.file)
    assert planned == [90]
    assert choose_settings(host.file).fallback is not None, "the daemon's start is still the first"


def test_status_says_that_the_file_is_invalid_and_the_daemon_is_down(tmp_path, capsys):
    host = Host(tmp_path)
    host.misspell()
    with pytest.raises(SystemExit) as ended:
        main(["status", "--settings", str(host.file)])
    assert ended.value.code == 1
    assert capsys.readouterr().err == InOrder(
        "drma", "kvtierd does not run", "kvtierctl rollback --last-good"
    )
