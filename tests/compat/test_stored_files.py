"""What an earlier release stored, file by file, where no daemon is needed to read it: every value comes back."""

import dataclasses
import json
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from kvtierd.base.events import EventLog
from kvtierd.base.migrations import migrate_engine_parts
from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import (
    BOOT,
    CLOSED_PORTS,
    ENGINE_PARTS,
    GATEWAY_ACCESS,
    HEALING,
    READY_MEMORY,
    RESTARTS,
    TRAFFIC,
    TRIAL,
)
from kvtierd.cluster import coordination
from kvtierd.cluster.coordinators.master_store import MasterRecord, MasterStore
from kvtierd.cluster.election.config import ElectorConfig
from kvtierd.cluster.election.epoch_store import EpochStore, SeenEpochStore
from kvtierd.cluster.election.messages import EpochState, HeldLease
from kvtierd.daemon.memory_watch import _StoredReadyMemory
from kvtierd.daemon.verbs.maintenance import MaintenanceVerbs
from kvtierd.endpoint.connect.process_lookup import ProcessIdentity
from kvtierd.endpoint.state.machine import EndpointState
from kvtierd.endpoint.state.saver import StateSaver
from kvtierd.endpoint.targets import target_dict
from kvtierd.engines import multi_host
from kvtierd.engines.monitor import LogTags
from kvtierd.gateway.local import LocalGateway
from kvtierd.host.disk_ledger import DiskLedger
from kvtierd.host.hugepages.files import HugepageFiles
from kvtierd.host.hugepages.ledger import HugepageLedger, LedgerEntry
from kvtierd.host.hugepages.manager import HugepageManager
from kvtierd.memcache.health import ExpectedPool
from kvtierd.node.history.migration import EARLIER_FILES
from kvtierd.node.history.reading import read_history
from kvtierd.node.history.store import HistoryStore
from kvtierd.node.host_setup import load_stored_plan
from kvtierd.node.preview.gateway_access import GatewayAccess
from kvtierd.node.stores.closed_ports import FilterRecord
from kvtierd.node.stores.hit_proofs import HitProofs
from kvtierd.node.stores.identities import IdentityStore
from kvtierd.observe.logs.follow import Position, PositionStore
from kvtierd.plan.engine_profile import EngineProfile
from kvtierd.policy import controller
from kvtierd.policy.healing.healer import _StoredHealingState
from kvtierd.policy.limits import ChargedAction
from kvtierd.policy.recording import format_snapshot_line, parse_snapshot_line
from kvtierd.pool.client_recovery import ClientRecovery, MetaServiceState, PoolClient
from kvtierd.pool.clients.watch import ClientWatcher
from kvtierd.pool.controller import PoolController
from kvtierd.pool.failover.direct import DirectClients
from kvtierd.pool.failover.reconcile import ClientsTarget
from kvtierd.pool.state_machine import PoolStateMachine
from kvtierd.revisions.ledger import Ledger
from kvtierd.revisions.model import Content
from kvtierd.rollout.attempts import AttemptTracker
from kvtierd.rollout.boot_record import _StoredBoot
from kvtierd.rollout.restart_record import _StoredRestarts
from kvtierd.settings import Settings, load_settings
from kvtierd.tools.load.results import read_requests, read_result
from kvtierd.tools.report.table import format_run
from kvtierd.traffic.monitor import _StoredTraffic
from kvtierd.trial.workspace import TrialRecord
from kvtierd.units.backend import ProcessExit, UnitProcess
from kvtierd.units.reconcile.started_specs import StartedSpecs
from kvtierd.units.shim.backend import ShimBackend
from kvtierd.units.systemd.record import UnitRecords
from tests.compat.stored_sample import open_sample
from tests.support.act_lab import FakeActions

ONLY_FOR_OLD_RELEASES = {"held", "served", "first_values", "earlier_values"}  # of changes.json
in_every_whole_sample = pytest.mark.parametrize(
    "sample", ["d7d3cdf", "8dcd927", "db51fff", "3d34c8b", "19439cf", "f36681c"]
)


@pytest.fixture
def node(sample: str, tmp_path: Path) -> Path:
    return open_sample(f"{sample}/node", tmp_path)


@pytest.fixture
def cluster(sample: str, tmp_path: Path) -> Path:
    return open_sample(f"{sample}/cluster", tmp_path)


def lost(stored: Any, read: Any, where: str = "") -> Iterator[str]:
    """Every value that was stored and did not come back."""
    if isinstance(stored, dict) and isinstance(read, dict):
        for name, value in stored.items():
            yield from lost(value, read.get(name, "nothing"), f"{where}.{name}")
    elif isinstance(stored, list) and isinstance(read, list) and len(stored) == len(read):
        for number, (value, now) in enumerate(zip(stored, read, strict=True)):
            yield from lost(value, now, f"{where}[{number}]")
    elif stored != read:
        yield f"{where} was {stored!r} and is {read!r}"


def without_fields(stored: Any, names: set[str]) -> Any:
    if isinstance(stored, list):
        return [without_fields(item, names) for item in stored]
    if not isinstance(stored, dict):
        return stored
    return {name: without_fields(value, names) for name, value in stored.items() if name not in names}


def without_version(stored: dict[str, Any]) -> dict[str, Any]:
    """Returns the content of a stored file without the version of its format."""
    return {name: value for name, value in stored.items() if name != "version"}


@in_every_whole_sample
def test_the_plan_in_force(node: Path) -> None:
    plan = load_stored_plan(load_settings(node / "kvtierd.toml"), print)
    assert plan is not None
    assert [u.id for u in plan.units] == [
        "kvtier-endpoint-main", "kvtier-meta-main", "kvtier-pool-0", "kvtier-pool-added-0", "kvtier-engine-ref"
    ]  # fmt: skip
    stored = json.loads((node / "state" / "plan.json").read_text())
    assert list(lost(without_version(stored), plan.model_dump(mode="json"))) == []


@pytest.mark.parametrize(
    ("sample", "at_seconds"),
    [
        ("d7d3cdf", [453.064845121, 485.066003254, 492.774163774]),
        ("8dcd927", [356.043903192, 386.055718708, 391.261186324]),
        ("db51fff", [288.047295556, 318.080542259, 323.2583722]),
        ("3d34c8b", [2798.046134079, 2828.050206552, 2833.261367683]),
        ("19439cf", [250.028435443, 280.030405252, 285.257816927]),
        ("f36681c", [462.057110445, 492.150488589, 498.57262319]),
    ],
)
async def test_what_the_policy_has_done_lately(
    node: Path, monkeypatch: pytest.MonkeyPatch, at_seconds: list[float]
) -> None:
    monkeypatch.setattr(controller, "boottime_seconds", lambda: at_seconds[-1] + 10)
    state = node / "state"
    there: Any = SimpleNamespace(
        state_dir=state, settings=load_settings(node / "kvtierd.toml"), events=EventLog(state)
    )
    flown = controller.PolicyController(there, FakeActions(), observe=None)
    assert flown.decider.limits.charged == [
        ChargedAction(at_seconds[0], "thresholds", "pool", disruptive=False, direction="lower"),
        ChargedAction(at_seconds[1], "pool-small", "pool", disruptive=False, direction="grow"),
        ChargedAction(at_seconds[2], "meta-hung", "pool", disruptive=True, direction=""),
    ]
    stored = json.loads((state / "decider.json").read_text())
    del stored["version"], stored["boot"]
    assert list(lost(stored, json.loads(json.dumps(flown.decider.dump_state(""))))) == []
    actions = [entry.proposal["action"] for entry in flown.journal.newest_entries()]
    assert not actions[-1].pop("flush_first", False)  # stored since 0.4.0
    assert actions == [
        {"kind": "SetThresholds", "high_percent": 92, "low_percent": 91},
        {"kind": "AddHolder", "node": "demo", "bytes": 2 << 20},
        {"kind": "RestartUnit", "unit": "kvtier-meta-main", "drained": False, "rolling": False},
    ]
    flown.journal.close()


@pytest.mark.parametrize(
    ("sample", "instance", "recovering"),
    [
        ("d7d3cdf", "56b39286ef9d2dd9", True),
        ("8dcd927", "78d396b746cc9ed7", False),
        ("db51fff", "8cc409b2a0682686", False),
        ("3d34c8b", "36e128c8bd3f7d4e", True),
        ("19439cf", "b00dce982cc2b080", True),
        ("f36681c", "4cd6958f197d0b6b", True),
    ],
)
def test_what_is_known_of_the_pool(node: Path, instance: str, recovering: bool) -> None:
    machine = PoolStateMachine(ExpectedPool(0, 0, 1))
    plan = load_stored_plan(load_settings(node / "kvtierd.toml"), print)
    assert plan is not None
    PoolController(
        plan, machine, state_file=node / "state" / "tier.json", endpoint=None, purge_argv=(), purge_env={},
        events=EventLog(node),
    ).restore()  # fmt: skip
    assert machine.dump_state() == {
        "instance": instance, "purge_due": False, "members": {}, "recovering": recovering
    }  # fmt: skip


@pytest.mark.parametrize(
    ("sample", "position"),
    [
        ("d7d3cdf", Position(inode=2172175, offset=1386422, mark=(128, 3679801677), inside=False)),
        ("8dcd927", Position(inode=2253353, offset=971481, mark=(128, 811194022), inside=False)),
        ("db51fff", Position(inode=2180187, offset=807593, mark=(128, 2051138660), inside=False)),
        ("3d34c8b", Position(inode=2425814, offset=2318700, mark=(128, 79842248), inside=False)),
        ("19439cf", Position(inode=2261741, offset=2611316, mark=(128, 3146489539), inside=False)),
        ("f36681c", Position(inode=2352669, offset=987057, mark=(128, 3316804136), inside=False)),
    ],
)
def test_how_far_logs_were_read(node: Path, position: Position) -> None:
    kept = PositionStore(node / "state" / "log-positions.json").get(node / "logs/memcache/logs/mmc-meta.log")
    assert kept == position


@pytest.mark.parametrize(
    ("sample", "instance", "pid", "digest", "started", "ended"),
    [
        ("d7d3cdf", "75e943c546354244", 22095, "e0385089012aedd1", 1798141827.437906, 1798141948.3766503),
        ("8dcd927", "e54c64110d465fef", 6641, "073d43941d9189ba", 1798464274.3850763, 1798464381.5252113),
        ("db51fff", "9544c7cfd2192d52", 6340, "6d83d0132f446674", 1798689838.6950943, 1798689953.9543536),
        ("3d34c8b", "ed6cd12c2e03c49f", 22419, "10598f3849a22c0e", 1798947925.0909436, 1798948034.1728473),
        ("19439cf", "562a77423b49478a", 6021, "359188dfd181f1e3", 1799142016.5974019, 1799142123.8878493),
        ("f36681c", "2fb3d2bf4cf33ae1", 11313, "a2dfe7bb51e21439", 1799433594.1206331, 1799433709.7383244),
    ],
)
async def test_how_units_ended(
    node: Path, instance: str, pid: int, digest: str, started: float, ended: float
) -> None:
    backend = ShimBackend(node / "run", node / "logs")
    assert await backend.find("kvtier-pool-0") == UnitProcess(
        unit_id="kvtier-pool-0", instance=instance, pid=pid, started_unix_seconds=started,
        spec_digest=digest, note="",
        exit=ProcessExit(code=0, signal=None, at_unix_seconds=ended, requested=True),
    )  # fmt: skip
    lines = await backend.tail("kvtier-pool-0")
    assert [line.rpartition("] ")[2] for line in lines][1:] == [
        "MetaNetClient has not been started, rank: 0", "MetaNetClient stopped."
    ]  # fmt: skip
    assert await backend.has_logged("kvtier-pool-0", "kvtierd-pool ready")


@in_every_whole_sample
def test_how_a_unit_ended_that_systemd_has_forgotten(sample: str, tmp_path: Path) -> None:
    records = UnitRecords(open_sample(f"{sample}/host", tmp_path) / "systemd")
    assert records.ids() == ["kvtier-pool-0"]
    assert records.read_ended_run("kvtier-pool-0") == UnitProcess(
        unit_id="kvtier-pool-0", instance="a38e4b02d690f460", pid=4711, started_unix_seconds=1798134161.25,
        spec_digest="583570c160071c1b", note="left behind: 1",
        exit=ProcessExit(code=None, signal=9, at_unix_seconds=1798134630.5, requested=False),
    )  # fmt: skip


@in_every_whole_sample
def test_hugepages_that_were_raised_and_a_change_that_was_cut_off(sample: str, tmp_path: Path) -> None:
    open_sample(f"{sample}/host", tmp_path)
    for where, total in (("kernel/mm/hugepages", 80), ("devices/system/node/node1/hugepages", 30)):
        pool = tmp_path / "sys" / where / "hugepages-2048kB"
        pool.mkdir(parents=True)
        for name, pages in (("nr", total), ("free", total), ("resv", 0), ("surplus", 0)):
            (pool / f"{name}_hugepages").write_text(f"{pages}\n")
    ledger = HugepageLedger(tmp_path / "hugepages.json", HugepageFiles().boot_id)
    kept = {"page_size_bytes": 2 << 20, "before_pages": 8, "asked_pages": 64, "others_pages": 3}
    assert HugepageManager(HugepageFiles(tmp_path), ledger).ledger_entries() == (
        LedgerEntry(**kept, raised_pages=40),
        LedgerEntry(
            **kept, node=1, raised_pages=22
        ),  # of the 64 that were asked for, the kernel had given so many
    )


@pytest.mark.parametrize(
    ("sample", "master", "incarnation"),
    [
        ("d7d3cdf", "c", 395067667991871),
        ("8dcd927", "c", 3530092977700804),
        ("db51fff", "c", 3165522209346329),
        ("3d34c8b", "c", 2534685499930381),
        ("19439cf", "b", 4186875128456492),
        ("f36681c", "b", 6677740197051369),
    ],
)
def test_a_voter_s_memory_the_fence_and_a_master_by_name(
    cluster: Path, master: str, incarnation: int
) -> None:
    config = ElectorConfig("lab", master, ("a", "b", "c"))
    assert EpochStore(cluster / "epoch.json", config).load() == EpochState(
        epoch=1, granted_to=master, granted_incarnation=incarnation, promise_seconds=7.333333333333334,
        incarnation=incarnation,
    )  # fmt: skip
    seen = SeenEpochStore(cluster / "seen-epoch.json", "lab")
    assert (seen.load(), seen.master) == (1, master)
    assert MasterStore(cluster / "master.json", "lab").load() == MasterRecord(epoch=3, master="b", named="a")


@pytest.mark.parametrize(
    ("sample", "until_seconds"),
    [
        ("d7d3cdf", 540.286488),
        ("8dcd927", 428.602276),
        ("db51fff", 370.129136),
        ("3d34c8b", 2867.619481),
        ("19439cf", 317.260536),
        ("f36681c", 524.716289),
    ],
)
def test_a_lease_that_the_guard_still_enforces(
    cluster: Path, monkeypatch: pytest.MonkeyPatch, until_seconds: float
) -> None:
    monkeypatch.setattr(coordination, "boottime_seconds", lambda: until_seconds - 0.25)
    assert coordination.read_held_lease(cluster) == HeldLease(epoch=1, until_seconds=until_seconds)


def node_of(state: Path) -> Any:
    """As much of a node as these look at."""
    events = SimpleNamespace(report_damaged_file=print)
    plan = SimpleNamespace(direct=SimpleNamespace(master="b"))
    settings = Settings.model_validate({"pool": {"dram": "1GiB"}})
    history = HistoryStore(state, state.parent / "kvtierd.toml", pytest.fail)
    return SimpleNamespace(
        name="demo", settings=settings, state_dir=state, events=events, plan=plan, history=history
    )


@in_every_whole_sample
def test_clients_that_were_back_are_not_waited_for_again(cluster: Path) -> None:
    away = PoolClient("kvtier-engine-ref", "run", linked=False)

    def missing(epoch: int) -> int:
        recovery = ClientRecovery()
        ClientWatcher(node_of(cluster), SimpleNamespace(recovery=recovery), mastership=None)
        recovery.step(MetaServiceState(epoch, up=True, open=True), {away.unit: away}, 0.0)
        return len(recovery.awaited)

    assert (missing(1), missing(2)) == (0, 1)


@in_every_whole_sample
def test_where_clients_without_endpoints_were_led(cluster: Path) -> None:
    assert DirectClients(node_of(cluster), ClientRecovery()).target == ClientsTarget(epoch=3, master="b")


@pytest.mark.parametrize(
    ("sample", "instance", "meta", "holder", "holder_rank", "engine_ranks"),
    [
        (
            "d7d3cdf",
            3348572870971850219,
            ProcessIdentity(2247, 52708),
            ProcessIdentity(22095, 38541),
            0,
            {ProcessIdentity(22143, 38581): 3},
        ),
        (
            "8dcd927",
            410238477186570259,
            ProcessIdentity(14365, 41594),
            ProcessIdentity(14522, 41665),
            0,
            {ProcessIdentity(14701, 41973): 3},
        ),
        (
            "db51fff",
            6081504603257790885,
            ProcessIdentity(19432, 35747),
            ProcessIdentity(19672, 35847),
            1,
            {ProcessIdentity(19817, 36170): 3},
        ),
        (
            "3d34c8b",
            5200204899774688669,
            ProcessIdentity(4191, 285674),
            ProcessIdentity(4340, 285726),
            0,
            {ProcessIdentity(4474, 286040): 5},
        ),
        ("19439cf", 7758870901648581347, ProcessIdentity(25294, 30651), ProcessIdentity(25442, 30687), 0, {}),
        (
            "f36681c",
            2868290551295159395,
            ProcessIdentity(19216, 50986),
            ProcessIdentity(19376, 51091),
            0,
            {ProcessIdentity(19524, 51457): 3},
        ),
    ],
)
def test_the_endpoint_s_epochs_and_clients(
    cluster: Path,
    instance: int,
    meta: ProcessIdentity,
    holder: ProcessIdentity,
    holder_rank: int,
    engine_ranks: dict[ProcessIdentity, int],
) -> None:
    state = EndpointState(None, cluster="lab")
    StateSaver(cluster / "endpoint-state.json", state).restore()
    stored = json.loads((cluster / "endpoint-state.json").read_text())
    assert (state.epochs.assigned, state.epochs.seen, state.meta.instance_id) == (1, 1, instance)
    assert target_dict(state.epochs.master) == target_dict(state.target) == stored["target"]
    assert state.meta.process == meta
    clients = {
        c.identity: (c.name, c.joined, c.has_rank, c.rank, c.provider, c.fenced) for c in state.clients
    }
    assert clients == {
        holder: ("python", True, True, holder_rank, True, False),
        **{engine: ("python", True, True, rank, False, False) for engine, rank in engine_ranks.items()},
    }


@pytest.mark.parametrize(
    ("source", "unit_count"), [("cd3b8ac/node", 6), ("19439cf/gateway", 5), ("f36681c/gateway", 5)]
)
def test_a_plan_with_a_gateway(source: str, unit_count: int, tmp_path: Path) -> None:
    node = open_sample(source, tmp_path)
    plan = load_stored_plan(load_settings(node / "kvtierd.toml"), pytest.fail)
    stored = json.loads((node / "state" / "plan.json").read_text())
    assert (len(plan.units), plan.gateway.unit) == (unit_count, "kvtier-gateway-main")
    assert list(lost(without_version(stored), plan.model_dump(mode="json"))) == []


@pytest.mark.parametrize("sample", ["cd3b8ac", "8dcd927", "db51fff", "3d34c8b", "19439cf", "f36681c"])
def test_what_units_were_started_with(node: Path) -> None:
    for unit in load_stored_plan(load_settings(node / "kvtierd.toml"), pytest.fail).units:
        started = StartedSpecs(node / "run", pytest.fail).load(unit.id)
        stored = json.loads((node / "run" / f"started-{unit.id}.json").read_text())
        assert list(lost(without_version(stored), started.model_dump(mode="json"))) == []


def test_the_engines_that_a_gateway_was_told_of(tmp_path: Path) -> None:
    reports = LocalGateway(node_of(open_sample("cd3b8ac/node", tmp_path) / "state")).reports
    (engine,) = reports["sample"].engines
    assert (engine.unit, engine.listing, engine.worker.id) == (
        "kvtier-engine-ref", "in", "sample/ref/5e7ca5cd779b50f4"
    )  # fmt: skip


def test_prepared_disks_and_the_options_of_an_engine(tmp_path: Path) -> None:
    open_sample("cd3b8ac/host", tmp_path)
    assert DiskLedger(str(tmp_path), pytest.fail).read() == {"eui.0025388b91b2c3d4": {"name": "/dev/nvme1n1"}}
    stored = json.loads((tmp_path / "engine-profiles.json").read_text())["40a9981d98c0f954b0722bc2"]
    assert list(lost(stored, EngineProfile.from_stored(stored).model_dump(mode="json"))) == []


@pytest.mark.parametrize(
    "source",
    [
        "db51fff/node",
        "db51fff/trouble",
        "3d34c8b/node",
        "3d34c8b/trouble",
        "19439cf/node",
        "19439cf/gateway",
        "f36681c/node",
        "f36681c/gateway",
    ],
)
def test_the_histories_of_changes_and_settings(source: str, tmp_path: Path) -> None:
    state = open_sample(source, tmp_path) / "state"
    changes, good, applied = (
        without_version(without_fields(json.loads((state / name).read_text()), ONLY_FOR_OLD_RELEASES))
        for name in ("changes.json", "good-settings.json", "applied-settings.json")
    )
    before_a_daemon = read_history(state, tmp_path / "kvtierd.toml")
    node_of(state)
    node = node_of(state)  # the second start reads only the one file
    assert node.history.settings == before_a_daemon
    assert [kind for kind in EARLIER_FILES if (state / kind.name).exists()] == []
    units = AttemptTracker(node, IdentityStore(state, pytest.fail)).record
    assert list(lost(changes, units.model_dump(mode="json"))) == []

    history = node.history.settings
    assert [(entry.id, entry.good_unix_seconds) for entry in history.good] == [
        (entry["id"], entry["at_unix_seconds"]) for entry in good["entries"]
    ]
    for entry in without_fields(
        [*good["entries"], *good.get("recent", ())], {"at_unix_seconds", "took_effect"}
    ):
        assert list(lost(entry, history.entry(entry["id"]).model_dump(mode="json"))) == []
    assert (history.in_force.digest, list(history.bad)) == (good["in_force"], good["bad"])

    rows = history.model_dump(mode="json")["entries"]
    read = {
        "in_force": rows[-1]["snapshot"],
        "replaced": [
            {"revision": row["snapshot"], "digests": row["stale_units"]} for row in rows if row["stale_units"]
        ],
        "changes": [row | {"units": row["changed_units"]} for row in rows if row["differences"]],
    }
    assert list(lost(applied, read)) == []


@pytest.mark.parametrize(
    ("sample", "digest"), [("db51fff", "bb422320b6d500f3"), ("3d34c8b", "a4466acacc52621c")]
)
def test_the_weights_and_partners_of_an_engine_on_two_hosts(sample: str, digest: str, tmp_path: Path) -> None:
    open_sample(f"{sample}/parts", tmp_path)
    spec: Any = SimpleNamespace(id="kvtier-engine-ref", digest=digest)
    assert IdentityStore(tmp_path, pytest.fail).identity_at_start(spec).in_keys == "7346ded9e70aa9e6c4ce6f86"
    stored = json.loads((tmp_path / "engine-parts.json").read_text())
    pairing = multi_host._read_pairings(migrate_engine_parts(stored))[spec.id]
    assert list(lost(stored["parts"][spec.id], dataclasses.asdict(pairing))) == []


@pytest.mark.parametrize(
    ("directory", "state_format", "record_class"),
    [
        pytest.param("3d34c8b/trouble/state", TRAFFIC, _StoredTraffic, id="traffic"),
        pytest.param("3d34c8b/trouble/state", HEALING, _StoredHealingState, id="healing"),
        pytest.param("3d34c8b/trouble/run", RESTARTS, _StoredRestarts, id="restarts"),
        pytest.param("3d34c8b/trouble/run", BOOT, _StoredBoot, id="boot"),
        pytest.param("3d34c8b/trial/state", TRIAL, TrialRecord, id="trial"),
        pytest.param("19439cf/gateway/state", TRAFFIC, _StoredTraffic, id="traffic-0.6.0"),
        pytest.param("19439cf/gateway/run", RESTARTS, _StoredRestarts, id="restarts-0.6.0"),
        pytest.param("19439cf/gateway/run", BOOT, _StoredBoot, id="boot-0.6.0"),
        pytest.param("19439cf/gateway/run", GATEWAY_ACCESS, GatewayAccess, id="gateway-access"),
        pytest.param("f36681c/gateway/state", TRAFFIC, _StoredTraffic, id="traffic-0.7.0"),
        pytest.param("f36681c/gateway/run", RESTARTS, _StoredRestarts, id="restarts-0.7.0"),
        pytest.param("f36681c/gateway/run", BOOT, _StoredBoot, id="boot-0.7.0"),
        pytest.param("f36681c/gateway/run", GATEWAY_ACCESS, GatewayAccess, id="gateway-access-0.7.0"),
        pytest.param("f36681c/gateway/state", CLOSED_PORTS, FilterRecord, id="closed-ports"),
        pytest.param("f36681c/gateway/run", READY_MEMORY, _StoredReadyMemory, id="ready-memory"),
    ],
)
def test_the_records_that_came_or_grew_since_0_5_0(directory, state_format, record_class, tmp_path):
    path = open_sample(directory, tmp_path) / state_format.name
    stored = json.loads(path.read_text())
    read = StateFile(path, state_format, pytest.fail).load(record_class.from_stored, None)
    if state_format is RESTARTS and stored["version"] == 1:
        assert [request.unit for request in read.requests] == stored.pop("units")
    if state_format is CLOSED_PORTS:
        del stored["open_runs"]  # it names only running engines that are below the floor
    assert list(lost(without_version(stored), read.model_dump(mode="json"))) == []


def test_the_tags_in_the_logs_of_running_engines(tmp_path):
    tags = LogTags(open_sample("3d34c8b/trouble/run/log-tags.json", tmp_path), pytest.fail)
    assert tags.tag_of("kvtier-engine-ref") == "[kv:25fd806482a4] "
    assert tags.tag_of("kvtier-engine-ref2") == "[kv:70e33ab4d600] "


@pytest.mark.parametrize(
    ("sample", "digest", "in_keys"),
    [
        ("19439cf", "7d11f9891ab36883", "5cce82c4c4f146f800ce4194"),
        ("f36681c", "786c5c87e1e9b555", "2702844b856ffd77dc494146"),
    ],
)
def test_the_identity_in_the_keys_of_an_engine_with_weights(sample, digest, in_keys, tmp_path):
    state = open_sample(f"{sample}/gateway/state", tmp_path)
    spec = SimpleNamespace(id="kvtier-engine-ref", digest=digest)
    assert IdentityStore(state, pytest.fail).identity_at_start(spec).in_keys == in_keys


def test_an_engine_that_was_down_when_its_gateway_last_heard_of_it(tmp_path):
    (engine,) = LocalGateway(node_of(open_sample("f36681c/gateway/state", tmp_path))).reports["demo"].engines
    assert (engine.unit, engine.instance, engine.listing, engine.reason) == (
        "kvtier-engine-ref", "6bac5457b9c2b2f9", "out", "it is down"
    )  # fmt: skip


def test_a_proof_of_hits(tmp_path):
    proof = HitProofs(open_sample("f36681c/node/state", tmp_path), pytest.fail).records["kvtier-engine-ref"]
    assert (proof.verdict, proof.at_unix_seconds, proof.was_open) == ("right", 1799433596.6461885, True)
    assert (proof.probe_key, proof.prompt_tokens) == ("6cb53a1f6b6ad738cfddcf1c74a402b6", 5250)


def test_the_partner_of_an_engine_in_version_2(tmp_path):
    stored = (open_sample("f36681c/revised/run", tmp_path) / ENGINE_PARTS.name).read_bytes()
    pairing = multi_host._read_pairings(ENGINE_PARTS.decode(stored))["kvtier-engine-ref"]
    assert list(lost(json.loads(stored)["parts"]["kvtier-engine-ref"], dataclasses.asdict(pairing))) == []


def test_a_revision_of_the_cluster_s_settings(tmp_path):
    stored = json.loads((open_sample("f36681c/revised/state", tmp_path) / "revisions.json").read_text())
    node_of(tmp_path)
    node = node_of(tmp_path)
    node.settings = SimpleNamespace(cluster=SimpleNamespace(name="lab"))
    ledger = Ledger(node)
    assert ledger.text_for(Content(number=0)) == stored["entries"][0].pop("replaced_text")
    assert list(lost(without_version(stored), ledger._stored.model_dump(mode="json"))) == []
    assert (ledger.revision.number, ledger.revision.cluster) == (1, "lab")


def test_a_host_that_is_out_for_maintenance(tmp_path):
    node = node_of(open_sample("f36681c/revised/state", tmp_path))
    node.membership = SimpleNamespace()
    MaintenanceVerbs(node, gateway=None)
    (stored,) = json.loads((tmp_path / "maintenance.json").read_text())["marks"]
    read = json.loads(json.dumps(node.membership.marks["b"]._asdict()))
    assert (stored["reason"], list(lost(stored, read))) == ("a new card", [])


@pytest.mark.parametrize("sample", ["19439cf", "f36681c"])
def test_a_run_of_bench(sample, tmp_path):
    run = open_sample(f"{sample}/gateway/kept/run", tmp_path)
    assert list(lost(json.loads((run / "result.json").read_text()), read_result(run))) == []
    assert "4 of 4 requests succeeded" in format_run(read_result(run))
    stored = [json.loads(line) for line in (run / "requests.jsonl").read_text().splitlines()]
    assert len(stored) == 4
    assert list(lost(stored, [request.as_dict() for request in read_requests(run)])) == []


@pytest.mark.parametrize("sample", ["19439cf", "f36681c"])
def test_a_recording_of_the_policy(sample, tmp_path):
    open_sample(f"{sample}/gateway/kept/snapshots.jsonl", tmp_path)
    lines = (tmp_path / "snapshots.jsonl").read_text().splitlines()
    read = [json.loads(format_snapshot_line(parse_snapshot_line(line, 1))) for line in lines]
    assert lines
    assert list(lost([json.loads(line) for line in lines], read)) == []
