"""An engine is ready only once its files are known not to have changed during its start."""

import asyncio
import os
import socket

import pytest

from kvtierd.cluster.peers.facts import PartRun
from kvtierd.engines import load_check
from kvtierd.errors import UnitError
from kvtierd.node.stores.identities import IdentityStore, UnprovenLoad
from kvtierd.plan.model import KeyPlan
from tests.support.node_lab import make_node

pytestmark = pytest.mark.slow

UNIT = "kvtier-engine-e"


class StartLab:
    def __init__(self, directory):
        self.file = directory / "model/model.bin"
        self.file.parent.mkdir()
        self.file.write_text("old")
        self.node = make_node(directory, UNIT)
        self.reports = []
        self.runs = 1
        self.other_parts = {}
        self.start_daemon()

    def start_daemon(self):
        self.identities = IdentityStore(self.node.state_dir, pytest.fail)
        self.check = load_check.LoadCheck(
            self.node, self.identities, lambda _unit, _load, why: self.reports.append(why)
        )

    async def start(self, url=None):
        await self.check.finish_last_run(UNIT)
        keys = KeyPlan(weights=(str(self.file.parent),))
        sampled = await self.identities.sample(keys, None)
        hashed = await self.identities.hasher.add_hashes(sampled.sources.files, None)
        load = UnprovenLoad(keys=keys, user=None, files=sampled.files, hashed=hashed, uses_pool=True)
        self.check.begin(UNIT, load, url)
        self.identities.save()
        self.runs += 1
        self.node.supervisor.show(UNIT, "starting", run=str(self.runs))

    async def rounds(self):
        for _ in range(2):
            self.check.run_round()
            await asyncio.gather(*(start.reading.wait() for start in self.check._starts.values()))

    def why_not_ready(self):
        return self.check.check_readiness(self.node.plan.unit(UNIT), str(self.runs), self.other_parts)

    async def becomes_ready(self):
        self.why_not_ready()
        await self.rounds()
        return self.why_not_ready() is None

    async def end(self):
        self.node.supervisor.show(UNIT, "stopped", pid=None)
        await self.rounds()


@pytest.fixture
async def lab(tmp_path, monkeypatch):
    monkeypatch.setattr(load_check, "LOADING_SECONDS", 3600.0)
    lab = StartLab(tmp_path)
    yield lab
    lab.check.cancel()
    await asyncio.sleep(0)


async def test_a_growing_log_and_a_switch_after_the_start_change_nothing(lab):
    await lab.start()
    with lab.file.with_name("nohup.out").open("wb") as log:
        log.truncate(1 << 27)
    assert await lab.becomes_ready()
    lab.file.write_text("new")
    lab.start_daemon()
    assert await lab.becomes_ready()
    await lab.end()
    assert (lab.node.restarts.requests, lab.reports) == ([], [])


@pytest.mark.parametrize("adopted", [False, True])
async def test_a_switch_restarts_the_engine_and_its_blocks_are_reported_once_it_has_ended(lab, adopted):
    await lab.start()
    lab.file.write_text("new")
    if adopted:
        lab.start_daemon()
    assert not await lab.becomes_ready()
    (restart,) = lab.node.restarts.requests
    assert (restart.urgent, str(lab.file) in restart.reason, lab.reports) == (True, True, [])
    lab.file.write_text("old")  # too late
    lab.start_daemon()
    await lab.end()
    assert lab.reports == [restart.reason]


@pytest.mark.parametrize("switched", [False, True])
@pytest.mark.parametrize("then", [StartLab.end, StartLab.start])
async def test_a_run_that_ends_before_its_proof_is_compared_too(lab, then, switched):
    await lab.start()
    if switched:
        lab.file.write_text("new")
    await then(lab)
    assert bool(lab.reports) is switched


@pytest.mark.parametrize(
    ("contents", "keeps_time", "is_ready"),
    [([], True, True), ([b"1"], True, False), ([b"1", b"0"], False, False)],
    ids=["only touched", "edited with its old time", "edited and undone"],
)
async def test_an_edit_between_the_samples_counts_too(lab, contents, keeps_time, is_ready):
    lab.file.write_bytes(b"0" * 20_000_000)
    before = lab.file.stat()
    await lab.start()
    with lab.file.open("r+b") as file:
        for content in contents:
            os.pwrite(file.fileno(), content, 10_000)
    if keeps_time:
        os.utime(lab.file, ns=(before.st_atime_ns, before.st_mtime_ns))
    load = lab.identities.unproven_loads[UNIT]
    assert (await lab.identities.sample(load.keys, None)).files == load.files
    lab.start_daemon()
    assert await lab.becomes_ready() is is_ready


async def test_a_read_that_began_during_the_load_proves_nothing(lab):
    await lab.start()
    lab.check._starts[UNIT].read_at_seconds = 0.0
    lab.check.run_round()
    await asyncio.sleep(0)
    lab.why_not_ready()
    await lab.rounds()
    lab.file.write_text("new")
    assert not await lab.becomes_ready()


async def test_a_follower_is_compared_when_its_head_is_ready(lab):
    await lab.start()
    lab.other_parts = {"head": PartRun(UNIT, state="starting")}
    assert await lab.becomes_ready()
    lab.file.write_text("new")
    lab.other_parts = {"head": PartRun(UNIT, state="ready")}
    assert not await lab.becomes_ready()


async def test_files_that_cannot_be_read_prove_nothing(lab):
    await lab.start()
    lab.file.with_name("lost.bin").symlink_to("nowhere")
    assert not await lab.becomes_ready()
    await lab.rounds()
    await lab.end()
    assert (lab.node.restarts.requests, lab.reports) == ([], [])
    await lab.check.finish_last_run(UNIT)
    assert "could not be read" in lab.reports[0]


@pytest.mark.parametrize("listens", [False, True])
async def test_an_engine_that_no_client_could_reach_has_stored_nothing(lab, listens, monkeypatch):
    monkeypatch.setattr(load_check, "CONNECT_SECONDS", 60.0)
    with socket.socket() as port:
        port.bind(("127.0.0.1", 0))
        await lab.start(f"http://127.0.0.1:{port.getsockname()[1]}")
        start = lab.check._starts[UNIT]
        if listens:
            port.listen()
            await start.polling.wait()
        lab.file.write_text("new")
        start.read_at_seconds = 0.0
        await lab.rounds()
        await lab.end()
    assert (len(lab.node.restarts.requests), bool(lab.reports)) == (1, listens)


async def test_files_that_keep_changing_end_the_restarts_until_an_operator_starts_it(lab):
    for number in range(load_check.MAX_CHANGED_STARTS):
        await lab.start()
        lab.file.write_text(str(number))
    with pytest.raises(UnitError, match=r"3 starts in a row.*model\.bin"):
        await lab.start()
    await lab.start()
    assert await lab.becomes_ready()
