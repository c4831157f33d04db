"""kvtierctl rollback with the daemon's real planning, history and control socket. Only the units are stand-ins."""

import asyncio
import errno
import json
import os
import stat
import tempfile
from pathlib import Path
from unittest import mock

import pytest
from structlog.testing import capture_logs

from kvtierd import __version__
from kvtierd.base.files import DirectoryLock
from kvtierd.cli import main
from kvtierd.cli.rollback.steps import Rollback
from kvtierd.control.client import ControlClient
from kvtierd.control.handlers import handlers_of
from kvtierd.control.server import ControlServer
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.daemon.verbs.settings_history import SettingsHistoryVerbs
from kvtierd.daemon.verbs.verdict import VerdictVerbs
from kvtierd.errors import SettingsError, StateError
from kvtierd.node.history.entries import (
    KEPT_ENTRIES,
    MAX_CONTENT_BYTES,
    Entry,
    EntryOutcome,
    LoadedContents,
    Origin,
    SettingsHistory,
    Source,
)
from kvtierd.node.history.store import HistoryStore
from kvtierd.node.planning import host_plan
from kvtierd.rollout import way_back
from kvtierd.rollout.records import RolloutRecord
from kvtierd.rollout.revision import Contents, Revision
from kvtierd.rollout.settings_recorder import SettingsRecorder
from kvtierd.rollout.verdict.checks import ChangeJudgement, RolloutVerdict
from kvtierd.rollout.verdict.judge import ChangeJudge
from kvtierd.settings import Settings, restore
from kvtierd.settings.copies import FileCopy
from tests.support.mentions import Mentions
from tests.support.mocks import mock_of
from tests.support.node_lab import change_plan, make_applier, unit_spec
from tests.unit.node.apply_lab import emulated_node, write_settings

pytestmark = pytest.mark.slow

META = "kvtier-meta-main"
RESTARTS_META = "[meta]\nmetrics_port = 18765\n"
HOLDER = "kvtier-pool-0"
RESTARTS_HOLDER = '[meta.local_conf]\n"ock.mmc.client.timeout.seconds" = "31"\n'
ENGINE = "kvtier-engine-a"


class Lab:
    """Its settings differ in evict_high, which is 90 at first."""

    def __init__(self, node, capsys):
        self.node = node
        self.file = node.settings_file
        self.drop_in = self.file.parent / "conf.d/more.toml"
        self.drop_in.parent.mkdir()
        node.runtime_dir.mkdir()
        self.stored = node.state_dir / "history.json"
        self.capsys = capsys
        self.changes = RolloutRecord()
        self.applier = make_applier(node)
        self.keeper = SettingsRecorder(node, self.changes)
        self.verdicts = [RolloutVerdict.READY]  # the next ones; the last stays
        self.meanwhile = None  # awaited once, before a verdict
        judge = mock_of(ChangeJudge, judge_change=self._judge_change)
        handlers = handlers_of(
            SettingsHistoryVerbs(node, self.keeper, self.applier),
            VerdictVerbs(node, judge, self.keeper, self.applier.preview, self._reload),
        ) | {
            "Reload": self._reload,
            "Status": pb.StatusReply,
            "Version": lambda: pb.VersionReply(version=__version__),
        }
        self.socket = node.runtime_dir / "kvtierd.sock"
        self.server = ControlServer(handlers, self.socket)

    async def _reload(self, restart_changed, retired_names=(), is_rollback=False):
        return await self.applier.reload(
            restart_changed, origin=Origin(Source.ROLLBACK) if is_rollback else None
        )

    async def _judge_change(self, _preview, apply, _limits, **_options):
        reply = await apply()
        meanwhile, self.meanwhile = self.meanwhile, None
        if meanwhile is not None:
            await meanwhile()
        return ChangeJudgement(
            self.verdicts.pop(0) if len(self.verdicts) > 1 else self.verdicts[0], [], reply
        )

    async def apply(self, high=None, *, proves=True):
        if high:
            write_settings(self.file, high=high)
        await self.applier.reload(True)
        if not proves:
            self.node.supervisor.change(META, state="starting")
        await self.round(restart=proves)

    async def round(self, *, restart=True):
        if restart:
            self.node.supervisor.run(self.node.plan.units)
        self.keeper.run_round()
        await self.keeper.job.wait()

    async def update(self):
        self.node.supervisor.run(self.node.plan.units)
        await self.keeper.update()

    async def text(self, *options, verb="rollback"):
        def run():
            with pytest.raises(SystemExit) as ended:
                main([verb, "--settings", str(self.file), *options])
            return ended.value.code

        self.capsys.readouterr()
        with capture_logs():  # the daemon shares stdout with kvtierctl here
            return await asyncio.to_thread(run), self.capsys.readouterr().out

    async def rollback(self, *options, code=0):
        ended, output = await self.text("--json", *options)
        assert ended == code, output
        return json.loads(output)

    async def apply_with_holder_down(self, high=None):
        """The holder is down before and after, and the other units get ready."""
        if high:
            write_settings(self.file, high=high)
        await self.applier.reload(True)
        self.node.supervisor.run(self.node.plan.units)
        self.node.supervisor.change(HOLDER, state="failed")
        await self.round(restart=False)

    async def apply_bad(self, meanwhile=None):
        """Runs apply --wait --rollback to a bad verdict, and returns what it says of the rollback."""
        self.verdicts, self.meanwhile = [RolloutVerdict.BAD, RolloutVerdict.READY], meanwhile
        code, output = await self.text("--wait", "--rollback", "--window", "0", "--json", verb="apply")
        assert code == 1, output
        return json.loads(output)["rollback"]

    async def refusal(self, *options, code=1):
        before = (self.files(), self.high)
        error = (await self.rollback(*options, code=code))["error"]
        assert (self.files(), self.high) == before
        return error

    def files(self):
        paths = [*self.file.parent.iterdir(), *self.drop_in.parent.iterdir()]
        return {path: path.read_bytes() for path in paths if path.is_file()}

    @property
    def high(self):
        return self.node.settings.pool.evict_high

    @property
    def ids(self):
        return [entry.id for entry in self.keeper.history.good]


@pytest.fixture(scope="module")
def first_inventory():
    """Taking one is slow, and the host does not change."""
    real = host_plan.inventory_of_this_host
    taken = []

    async def take_once(*arguments):
        if not taken:
            taken.append(await real(*arguments))
        return taken[0]

    return take_once


@pytest.fixture
async def lab(monkeypatch, capsys, first_inventory):
    monkeypatch.setattr(host_plan, "inventory_of_this_host", first_inventory)
    monkeypatch.delenv("KVTIERD_SOCKET", raising=False)
    with tempfile.TemporaryDirectory() as directory:  # short enough for a socket
        made = Lab(emulated_node(Path(directory), monkeypatch), capsys)
        await made.apply()
        await made.server.start()
        yield made
        await made.server.close()


async def test_the_bytes_that_were_loaded_come_back_and_the_replaced_files_stay(lab):
    exact = b"\xef\xbb\xbf# a comment\r\n[pool]\r\nevict_low = 50\r\n"
    lab.drop_in.write_bytes(exact)
    lab.drop_in.chmod(0o640)
    await lab.apply(proves=False)
    good = lab.files()
    lab.drop_in.unlink()  # before the units are ready
    await lab.round()
    added = lab.drop_in.with_name("added.toml")
    added.write_text("[pool]\nevict_low = 40\n")
    lab.file.chmod(0o600)
    await lab.apply(80, proves=False)
    bad = lab.files()

    code, output = await lab.text("--dry-run")
    assert (code, output.count("pool.evict_high: 80 -> 90"), lab.files()) == (0, 1, bad)
    changes = (await lab.rollback())["settings_files"]
    kept = {Path(c["kept_as"]): bad[Path(c["path"])] for c in changes if c["kept_as"]}
    assert (len(kept), lab.files(), lab.high) == (2, good | kept, 90)
    assert [stat.S_IMODE(p.stat().st_mode) for p in (lab.drop_in, lab.file, lab.stored)] == [
        0o640,
        0o600,
        0o600,
    ]


async def test_a_restart_that_only_waits_is_withdrawn(lab):
    lab.drop_in.write_text(RESTARTS_META)
    await lab.applier.reload(True)
    await lab.round(restart=False)
    assert META in [r.unit for r in lab.node.restarts.requests if r.is_pending]
    assert (await lab.rollback())["stale_units"] == []
    assert not any(r.is_pending for r in lab.node.restarts.requests)


async def test_a_good_change_is_taken_back_once_and_ids_lead_anywhere(lab):
    await lab.apply(80)
    await lab.apply(70)
    ways = [
        ("--last-good", False, 70),
        ("", True, 80),
        ("", False, 80),
        ("--to 1", True, 90),
        ("--to 3", True, 70),
    ]
    for options, changed, high in ways:
        assert ((await lab.rollback(*options.split()))["changed"], lab.high) == (changed, high)
        await lab.round()
    listed = await lab.rollback("--list")
    assert (listed["in_force"], listed["entries"][1]["changes"]) == (3, ["pool.evict_high: 70 -> 90"])
    assert [(row["id"], row["source"], row["outcome"], *row["changes"]) for row in listed["history"]] == [
        (6, "rollback", "good", "pool.evict_high: 90 -> 70"),
        (5, "rollback", "good", "pool.evict_high: 80 -> 90"),
        (4, "rollback", "good", "pool.evict_high: 70 -> 80"),
        (3, "apply", "good", "pool.evict_high: 80 -> 70"),
        (2, "apply", "good", "pool.evict_high: 90 -> 80"),
        (1, "apply", "good"),
    ]


async def test_a_failed_change_that_was_undone_by_hand_is_not_taken_back_twice(lab):
    await lab.apply(80)
    await lab.apply(70, proves=False)
    await lab.apply(80)
    assert not (await lab.rollback())["changed"]


@pytest.mark.parametrize("edit", ["holders = 2\n", "[[["])
async def test_an_edit_that_was_never_applied_is_the_last_change(lab, edit):
    await lab.apply(80)
    good = lab.file.read_text()
    lab.file.write_text(good + edit)
    await lab.rollback()
    assert (lab.file.read_text(), lab.high) == (good, 80)


@pytest.mark.parametrize("proves", [False, True])
async def test_a_shared_drop_in_that_another_node_has_restored(lab, proves):
    lab.drop_in.write_text("[pool]\nevict_high = 80\n")
    await lab.apply(proves=proves)
    lab.drop_in.unlink()
    assert ((await lab.rollback())["settings_files"], lab.high) == ([], 90)


async def test_what_proves_settings(lab):
    lab.drop_in.write_text(RESTARTS_META)
    await lab.applier.reload(True)
    await lab.round(restart=False)
    lab.node.supervisor.run(lab.node.plan.units)
    for state in ("starting", "degraded", "failed", "stopped"):
        lab.node.supervisor.change(META, state=state)
        await lab.round(restart=False)
        assert lab.ids == [1], state
    lab.node.supervisor.change(META, state="ready")
    lab.node.supervisor.change("kvtier-pool-0", state="stopped")  # the change does not touch it
    await lab.round(restart=False)
    assert lab.ids == [1, 2]


async def test_a_bad_verdict_lasts_until_a_good_one(lab):
    await lab.apply(80)
    change = lab.keeper.history.in_force.id

    async def record(*, is_bad):
        await lab.keeper.update(lambda history: history.with_verdict(change, is_bad=is_bad))

    await record(is_bad=True)
    lab.node.history = HistoryStore(lab.node.state_dir, lab.file, pytest.fail)  # the next daemon
    lab.drop_in.write_text("# a comment makes them no better\n")
    await lab.apply()
    assert lab.ids == [1]
    await record(is_bad=False)
    assert lab.ids == [1, 2]
    await lab.apply(90)
    await record(is_bad=True)  # it comes late, and is not about these
    assert lab.ids == [2, 1]


async def holder_fails_by_a_change(lab):
    """After this no settings prove good, although later changes do not touch the holder."""
    lab.drop_in.write_text(RESTARTS_HOLDER)
    await lab.apply_with_holder_down()


async def test_a_unit_that_was_down_before_keeps_no_settings_from_proving_good(lab):
    await lab.apply_with_holder_down()
    await lab.apply_with_holder_down(80)
    await lab.apply(70, proves=False)
    await lab.rollback("--last-good")
    assert lab.high == 80


async def test_a_unit_that_went_down_by_a_change_is_no_excuse_at_the_next_one(lab):
    await lab.apply_with_holder_down(80)
    await lab.apply_with_holder_down(70)
    await lab.rollback("--last-good")
    assert lab.high == 90


async def test_a_unit_that_was_down_before_must_prove_its_own_change(lab):
    await lab.apply_with_holder_down()
    await holder_fails_by_a_change(lab)
    assert lab.ids == [1]


async def test_apply_takes_back_its_own_change_to_settings_that_never_proved_good(lab):
    await holder_fails_by_a_change(lab)
    before = lab.files()
    write_settings(lab.file, high=70)
    assert (await lab.apply_bad())["changed"]
    assert (before.items() <= lab.files().items(), lab.high, lab.ids) == (True, 90, [1])
    assert not (await lab.rollback())["changed"], "a second rollback goes no further"


async def test_a_plain_rollback_keeps_an_earlier_change_that_worked_and_last_good_names_it(lab):
    await holder_fails_by_a_change(lab)
    await lab.apply_with_holder_down(80)
    await lab.apply(70, proves=False)
    lab.node.supervisor.change(HOLDER, state="failed")
    kept_id = (await lab.rollback("--dry-run"))["to"]
    assert f"to keep it: kvtierctl rollback --to {kept_id}" in (await lab.text("--last-good", "--dry-run"))[1]
    await lab.rollback()
    assert (lab.high, lab.drop_in.exists()) == (80, True)


async def test_a_plain_rollback_passes_a_failed_attempt_to_mend_a_change(lab):
    for drop_in in (RESTARTS_META, RESTARTS_META.replace("5", "6")):
        lab.drop_in.write_text(drop_in)
        await lab.apply(proves=False)
    assert (await lab.rollback())["to"] == 1


@pytest.mark.parametrize("edits_again", [False, True])
async def test_apply_takes_back_a_reload_whose_restarts_it_brings(lab, edits_again):
    await holder_fails_by_a_change(lab)
    before = lab.files()
    lab.drop_in.write_text(RESTARTS_HOLDER.replace("31", "32"))
    await lab.applier.reload(False)
    await lab.round(restart=False)
    if edits_again:
        write_settings(lab.file, high=70)
    await lab.apply_bad()
    assert before.items() <= lab.files().items()


async def test_apply_keeps_a_reload_that_needed_no_restart(lab):
    await holder_fails_by_a_change(lab)
    lab.drop_in.write_text(RESTARTS_HOLDER + '[observe]\ninterval = "7s"\n')
    await lab.applier.reload(False)
    write_settings(lab.file, high=70)
    await lab.apply_bad()
    assert (lab.high, lab.node.settings.observe.interval) == (90, 7)


async def test_apply_takes_nothing_back_once_somebody_has_applied_other_settings(lab):
    write_settings(lab.file, high=80)
    report = await lab.apply_bad(meanwhile=lambda: lab.apply(70, proves=False))
    assert (report["error"]["code"], lab.high) == ("rollback.superseded", 70)
    assert "evict_high = 70" in lab.file.read_text()


async def test_apply_takes_nothing_back_if_other_settings_come_while_it_plans_the_way_back(lab, monkeypatch):
    preview = lab.applier.preview

    async def preview_and_apply(*arguments):
        await lab.apply(70, proves=False)
        return await preview(*arguments)

    monkeypatch.setattr(lab.applier, "preview", preview_and_apply)
    write_settings(lab.file, high=80)
    assert ((await lab.apply_bad())["error"]["code"], lab.high) == ("rollback.superseded", 70)


async def test_apply_does_not_take_the_next_change_for_its_own(lab, monkeypatch):
    """The other apply comes before this one has asked for the number of its change."""
    add_halted_restarts = lab.applier._changes.add_halted_restarts

    async def apply_other(_new, reply):
        if reply.dry_run:
            return
        monkeypatch.setattr(lab.applier._changes, "add_halted_restarts", add_halted_restarts)
        await lab.apply(70, proves=False)

    monkeypatch.setattr(lab.applier._changes, "add_halted_restarts", apply_other)
    write_settings(lab.file, high=80)
    assert ((await lab.apply_bad())["error"]["code"], lab.high) == ("rollback.superseded", 70)


async def test_an_apply_that_changes_nothing_takes_nothing_back(lab):
    await lab.apply(80, proves=False)
    assert ((await lab.apply_bad())["error"]["code"], lab.high) == ("rollback.no-own-change", 80)


async def test_no_earlier_settings(lab):
    assert (await lab.refusal())["code"] == "rollback.no-earlier"
    assert (await lab.refusal("--to", "7"))["code"] == "rollback.no-such-id"


async def test_earlier_settings_that_no_longer_plan(lab, monkeypatch):
    await lab.apply(80)
    real = host_plan.inventory_of_this_host

    async def with_less_memory(*arguments):
        inventory = await real(*arguments)
        return inventory.model_copy(update={"memory_total_bytes": 1 << 20})

    monkeypatch.setattr(host_plan, "inventory_of_this_host", with_less_memory)
    error = await lab.refusal()
    assert (error["code"], "the plan is refused" in error["why"]) == ("rollback.refused", True)


async def two_changed_files(lab):
    """Returns the files as they were."""
    lab.drop_in.write_text("[pool]\nevict_low = 50\n")
    await lab.apply()
    good = lab.files()
    lab.drop_in.write_text("[pool]\nevict_low = 40\n")
    await lab.apply(80)
    return good


async def test_a_disk_that_fills_at_the_second_file_changes_none(lab, monkeypatch):
    await two_changed_files(lab)

    def fsync(descriptor):
        if lab.drop_in.name in Path(f"/proc/self/fd/{descriptor}").readlink().name:
            raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "fsync", fsync)
    assert "No space left" in (await lab.refusal())["why"]


async def test_a_rollback_that_ends_between_two_files_is_finished_by_the_next(lab, monkeypatch):
    good = await two_changed_files(lab)
    replaced = lab.files()
    real = os.replace

    def replace(source, target, **directories):
        if target == lab.file.name:
            raise KeyboardInterrupt
        real(source, target, **directories)

    with monkeypatch.context() as patch:
        patch.setattr(os, "replace", replace)
        assert (await lab.text())[0] == 130
    assert (lab.files()[lab.drop_in], lab.files()[lab.file], lab.high) == (
        good[lab.drop_in],
        replaced[lab.file],
        80,
    )
    await lab.rollback()
    assert good.items() <= lab.files().items()
    assert set(replaced.values()) <= set(lab.files().values())


async def test_a_daemon_that_is_down_and_settings_that_do_not_parse(lab):
    await lab.apply(80)
    good = lab.file.read_text()
    await lab.server.close()
    lab.file.write_text(good + "[[[")
    hung_daemon = DirectoryLock(lab.node.state_dir)
    hung_daemon.acquire()
    assert "does not answer" in (await lab.refusal(code=3))["message"]
    hung_daemon.release()
    for _ in range(2):
        assert (await lab.rollback(code=3))["error"]["code"] == "rollback.not-applied"
        assert lab.file.read_text() == good
    lab.file.unlink()
    assert (await lab.refusal())["code"] == "rollback.no-state"
    await lab.rollback("--state", str(lab.node.state_dir), code=3)
    assert lab.file.read_text() == good


async def test_the_history_cannot_name_other_paths_or_come_from_others(lab):
    await two_changed_files(lab)
    stored = lab.stored.read_text()
    for old, new, code in [
        ("more.toml", "../other.toml", "state.damaged"),
        ("more.toml", str(lab.file.with_name("other.toml")), "state.damaged"),
        ("more.toml", "more.sh", "state.damaged"),
        ('"mode": ', '"mode": 2', "state.damaged"),
        ("/s.toml", "/other.toml", "rollback.other-file"),
    ]:
        lab.stored.write_text(stored.replace(old, new))
        assert (await lab.refusal())["code"] == code
    lab.stored.write_text(stored)
    lab.stored.chmod(0o666)
    assert (await lab.refusal())["code"] == "rollback.not-owner"
    lab.stored.chmod(0o600)
    await lab.rollback()


async def test_a_link_is_kept_and_not_written_through(lab):
    private = lab.file.parent / "private"
    private.mkdir(0o700)
    (private / "real").write_text("[pool]\nevict_low = 50\n")
    lab.drop_in.symlink_to(private / "real")
    await lab.apply()
    (private / "real").write_text("edited")
    (change,) = (await lab.rollback())["settings_files"]
    assert Path(change["kept_as"]).readlink().read_text() == "edited"
    assert lab.drop_in.lstat().st_mode == stat.S_IFREG | 0o600


@pytest.fixture
async def link(lab, tmp_path):
    """The settings 2 have proved good with an engine whose link leads to v1."""
    for version in ("v1", "v2"):
        (tmp_path / version).mkdir()
    link = tmp_path / "model"
    link.symlink_to("v1")
    await lab.apply(80, proves=False)
    change_plan(lab.node, units=(*lab.node.plan.units, unit_spec(ENGINE)))
    await serve_with(lab, link)
    return link


async def serve_with(lab, link):
    contents = Contents(real_paths={str(link): str(link.resolve())}, weights=link.resolve().name)
    lab.changes.get_or_add(ENGINE).record_ready(Revision(spec=unit_spec(ENGINE), contents=contents), "1")
    await lab.update()


def switch(link, target):
    link.unlink()
    link.symlink_to(target)


@pytest.mark.parametrize(("target", "has_served"), [("v2", False), ("v2", True), ("mistyped", False)])
async def test_a_switched_link_goes_back_and_costs_no_earlier_change(lab, link, target, has_served):
    assert (await lab.rollback("--dry-run"))["to"] == 1
    switch(link, target)
    if has_served:
        await serve_with(lab, link)
        newest = (await lab.rollback("--list"))["history"][0]
        assert (newest["id"], newest["source"], newest["outcome"]) == (3, "weights", "good")
    report = await lab.rollback()
    assert (report["to"], report["not_taken_back"], link.readlink(), lab.high) == (2, [], Path("v1"), 80)


async def test_weights_that_are_overwritten_or_gone_are_named(lab, link):
    failed = Contents(real_paths={str(link): str(link.resolve())}, weights="other")
    lab.changes.get_or_add(ENGINE).starting = Revision(spec=unit_spec(ENGINE), contents=failed)
    lab.node.supervisor.change(ENGINE, state="failed")
    report = await lab.rollback("--dry-run")
    assert (report["to"], report["not_taken_back"]) == (2, [Mentions("other weights")])
    link.resolve().rmdir()
    switch(link, "v2")
    assert (await lab.rollback(code=1))["not_taken_back"][0] == Mentions("bring those weights back")
    assert (link.readlink(), lab.high) == (Path("v2"), 80)


def entry(digest="", content=b"", **fields):
    copy = FileCopy.model_construct(drop_in="", content=content, mode=0o600, uid=0, gid=0)
    return Entry(at_unix_seconds=0, digest=digest, files=(copy,), **fields)


async def plan_way_to(**loaded):
    history = SettingsHistory(entries=(entry(id=1, engines={ENGINE: LoadedContents(**loaded)}),))
    return await way_back.plan_way_back(history, 1)


async def test_a_moved_tag_is_named(monkeypatch):
    monkeypatch.setattr(way_back, "image_id", lambda _: "sha256:2")
    way = await plan_way_to(images={"moved:1": "sha256:1", "same:1": "sha256:2"})
    assert way.leftovers == [Mentions("docker tag sha256:1 moved:1")]


async def test_an_earlier_weights_id_needs_its_weights(tmp_path):
    link = tmp_path / "current"
    link.symlink_to("v2")
    (tmp_path / "v2/model").mkdir(parents=True)
    engine = {"name": "a", "plugin": "refengine", "port": 8000, "model": f"{link}/model", "weights_id": "v1"}
    settings = Settings(pool={"dram": 1 << 30}, engine=[engine])
    paths = {f"{link}/model": f"{tmp_path}/v1/model"}
    with pytest.raises(SettingsError, match="answer wrongly"):
        (await plan_way_to(paths=paths)).refuse_wrong_weights_id(settings)
    (tmp_path / "v1/model").mkdir(parents=True)
    way = await plan_way_to(paths=paths)
    way.refuse_wrong_weights_id(settings)
    assert way.links == {str(link): f"{tmp_path}/v1"}


def test_other_voters_are_named():
    peers = [{"name": name, "address": f"127.0.0.{number}"} for number, name in enumerate("cba", 1)]
    settings = Settings(pool={"dram": 1 << 30}, cluster={"mode": "lease", "peers": peers})
    assert way_back.describe_changed_voters(SettingsHistory(voters=tuple("abc")), settings) == []
    assert (
        "voters accept --removed d "
        in way_back.describe_changed_voters(SettingsHistory(voters=tuple("abd")), settings)[0]
    )


def test_failed_changes_displace_no_good_settings():
    history = SettingsHistory().with_accepted(entry("good"), {}).with_good(0)
    for number in range(KEPT_ENTRIES + 2):
        history = history.with_accepted(entry(str(number)), {})
    assert [kept.id for kept in history.entries] == [1, *range(4, KEPT_ENTRIES + 4)]


def test_large_settings_displace_the_files_of_all_but_the_newest_good_ones():
    content = bytes(MAX_CONTENT_BYTES // 3)
    history = SettingsHistory().with_accepted(entry("good", content), {}).with_good(0)
    for digest in "abc":
        history = history.with_accepted(entry(digest, content), {})
    assert [kept.digest for kept in history.applied] == ["good", "b", "c"]


def test_bad_weights_do_not_make_their_settings_bad():
    history = SettingsHistory().with_accepted(entry("same"), {}).with_good(0)
    history = history.with_accepted(entry("same", old_runs=("1",)), {}).with_verdict(2, is_bad=True)
    assert ([kept.outcome for kept in history.entries], history.bad) == (
        [EntryOutcome.GOOD, EntryOutcome.BAD],
        (),
    )


@pytest.mark.parametrize("verdict", [RolloutVerdict.UNCHANGED, RolloutVerdict.READY, RolloutVerdict.BAD])
async def test_a_rollback_ends_with_its_result_and_its_verdict(lab, verdict):
    await lab.apply(80)
    lab.verdicts = [verdict]
    code, output = await lab.text("--wait")
    assert output.splitlines()[-1] == f"verdict: {verdict}"
    assert (code, "the rollback is finished" in output) == ((1, False) if verdict == "bad" else (0, True))
    assert (await lab.rollback("--wait", code=code))["verdict"] == verdict


async def test_an_apply_that_rolls_back_prints_only_the_verdict_on_its_change(lab):
    write_settings(lab.file, high=80)
    lab.verdicts = [RolloutVerdict.BAD, RolloutVerdict.READY]
    code, output = await lab.text("--wait", "--rollback", "--window", "0", verb="apply")
    assert (code, lab.high) == (1, 90)
    assert [line for line in output.splitlines() if line.startswith("verdict:")] == ["verdict: bad"]


@pytest.mark.parametrize(
    ("step", "remains"),
    [("__init__", "the rollback has not begun"), ("restore_files", "the rollback is not finished")],
)
async def test_ctrl_c_after_a_bad_verdict_names_the_command_that_rolls_back(lab, step, remains):
    write_settings(lab.file, high=80)
    lab.verdicts = [RolloutVerdict.BAD, RolloutVerdict.READY]
    with (
        mock.patch.object(Rollback, step, side_effect=KeyboardInterrupt),
        mock.patch("kvtierd.cli.interruption.print_text") as said,
    ):
        code, _ = await lab.text("--wait", "--rollback", "--window", "0", verb="apply")
    *_, what, advice = said.call_args.args
    assert (code, remains in what, lab.high) == (130, True, 80)
    await lab.rollback(*advice.partition("kvtierctl rollback")[2].split())
    assert lab.high == 90


@pytest.mark.parametrize("step", ["save the history", "plan", "restore the files", "apply"])
async def test_a_rollback_that_fails_says_that_the_bad_settings_stay_in_force(lab, monkeypatch, step):
    full = StateError("no space to write a file")

    async def fill_disk():
        owner, name, failing = {
            "save the history": (lab.node.history, "save", mock.Mock),
            "plan": (lab.applier, "preview", mock.AsyncMock),
            "restore the files": (restore, "_stage_replacement", mock.Mock),
            "apply": (lab.applier, "reload", mock.AsyncMock),
        }[step]
        monkeypatch.setattr(owner, name, failing(side_effect=full))

    write_settings(lab.file, high=80)
    report = await lab.apply_bad(meanwhile=fill_disk)
    assert report["error"]["message"] == Mentions("the bad settings stay in force")
    assert (report["bad_settings_in_force"], lab.high) == (True, 80)
    assert (await lab.rollback("--to", "1", code=1))["error"]["message"] == Mentions("stay in force")


async def test_a_rollback_that_fails_after_its_apply_does_not_say_so(lab):
    async def fail_next_wait():
        lab.meanwhile = mock.AsyncMock(side_effect=StateError("the wait has failed"))

    write_settings(lab.file, high=80)
    report = await lab.apply_bad(meanwhile=fail_next_wait)
    assert "stay in force" not in report["error"]["message"]
    assert (report["bad_settings_in_force"], lab.high) == (False, 90)


@pytest.mark.parametrize(
    ("later_changes", "edited_high", "verdict"), [(0, 90, "ready"), (1, 90, "unproven"), (0, 80, "unproven")]
)
async def test_a_wait_is_resumed_only_under_its_own_settings(lab, later_changes, edited_high, verdict):
    resumed = pb.AppliedChange(number=lab.keeper.history.in_force.id - later_changes)
    write_settings(lab.file, high=edited_high)

    def resume():
        with ControlClient(lab.socket) as client:
            return list(client.apply_and_judge(resumed=resumed))[-1].verdict.verdict

    assert (await asyncio.to_thread(resume), lab.high) == (verdict, 90)
