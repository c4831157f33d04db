"""Makes ``stored/COMMIT/``: what the kvtierd of this checkout stores, for the tests of all later ones.

    .venv/bin/python -m tests.compat.stored_make COMMIT

Run it (eight minutes, on a quiet machine) at the last commit before a release that stores something in another format than
the newest sample, and write beside the tests of the older samples what this one holds. A sample is never changed or made
anew: it is what users have.

``node/`` is a node that was upgraded in the middle of its work: its policy has changed a threshold and added a holder, one
action was cut off, its engine runs without L3, the pool was stopped by hand, the node is paused. ``gateway/`` is a node
whose gateway has a key and whose engine has weights, after a crash and a failed change; its ``kept/`` has a run of
``bench`` and a recording of the policy. ``cluster/`` is from the master of three nodes. ``revised/`` is from one of two
hosts that share an engine, after ``apply --cluster`` and with the other host out for maintenance. ``host/`` has what only
root or systemd makes real, and ``kept/`` an inventory. ``units.zip`` is that kvtierd's own code of the processes that
outlive an upgrade, shims and endpoints. Words between @ stand for what differs from machine to machine.
"""

import asyncio
import contextlib
import json
import os
import re
import shutil
import signal
import sqlite3
import subprocess
import sys
import tempfile
import zipfile
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

from kvtierd.base.clock import kernel_boot_id
from kvtierd.cluster.coordinators.master_store import MasterRecord, MasterStore
from kvtierd.host.hugepages.ledger import HugepageLedger, LedgerEntry, PageCountIntent
from kvtierd.pool.client_recovery import ClientRecovery
from kvtierd.pool.failover import direct
from kvtierd.tools.load.stream import complete
from kvtierd.units.backend import ProcessExit, UnitProcess
from kvtierd.units.procfs import boot_id
from kvtierd.units.systemd.record import UnitRecords
from tests.cluster.policy_lab import POLICY, Traffic, policy_events
from tests.cluster.spanning_plugin import MODULE as SPANNING_PLUGIN
from tests.e2e.model_files import write_model
from tests.support.cluster_lab import STATIC, Cluster
from tests.support.demo_node import kvtierctl
from tests.support.gateway_lab import GatewayNode
from tests.support.nodes import RealNode, merge, to_toml
from tests.support.real_tier import install_plugin
from tests.support.waiting import wait_until

CODE = Path(__file__).parents[2]
SETTINGS = {
    "pool": {"dram": "2MiB", "evict_high": 99, "evict_low": 98},
    "meta": {"log_level": "info"},
    "engine": {"ref": {"l3_switch": True, "args": {"preset": "tiny", "l1": "640KiB"}}},
    "policy": {
        "grow_step": "2MiB",
        "alloc_hold": "5s",
        "meta_hung": "3s",
        "off": ["pool-small", "failed-loads"],
    },
}
REVISED_FILES = (
    "state/history.json",
    "state/maintenance.json",
    "state/hit-proofs.json",
    "run/engine-parts.json",
)
LAYERS = {"num_hidden_layers": 2, "hidden_size": 512, "num_attention_heads": 4, "num_key_value_heads": 2}
MODEL_CONFIGS = {
    "hybrid": LAYERS | {"model_type": "qwen3_next", "layer_types": ["linear_attention", "full_attention"]},
    "full": LAYERS | {"model_type": "qwen3"},
}
EVENTS = re.compile(r'"kind": "(policy\.done|policy\.half-done|engine\.l3-detached|node\.paused)"')
OUTLIVE = ("kvtierd.endpoint.__main__", "kvtierd.units.shim.keeper", "kvtierd.units.shim.start")


def main(sample: Path) -> None:
    """Makes all of it."""
    make_node(sample / "node")
    make_gateway(sample / "gateway")
    make_cluster(sample / "cluster")
    make_revised(sample / "revised")
    make_host(sample / "host")
    make_inventory(sample / "kept")
    keep_code(sample / "units.zip")


def make_node(to: Path) -> None:
    """A node whose policy has acted, left as it is when only its daemon ends."""
    with RealNode(POLICY, SETTINGS) as node:
        port = node.engine_port
        with Traffic(lambda p: complete("127.0.0.1", port, model="refengine", prompt=p, max_tokens=2)):
            wait_for(node, "policy.done set the")
            node.configure({"policy": {"off": ["thresholds", "failed-loads"]}})
            node.client.reload(restart_changed=False)
            wait_for(node, "policy.done add a pool")
        meta = next(u.pid for u in node.status().units if u.kind == "meta")
        os.kill(meta, signal.SIGSTOP)
        wait_for(node, "policy.acts meta-hung")
        node.stop_daemon(signal.SIGKILL)
        os.kill(meta, signal.SIGCONT)
        node.start_daemon()
        node.wait_ready()
        kvtierctl(node, "l3", "detach", "ref")
        for unit in ("pool-added-0", "pool-0", "meta"):
            kvtierctl(node, "stop", unit)
        kvtierctl(node, "pause", "--reason", "its DIMMs are being replaced")
        node.stop_daemon()
        keep_node(node, to)


def make_gateway(to: Path) -> None:
    """A node that has served through its gateway, and whose engine has crashed and then failed with a change."""
    node = GatewayNode(count=1)
    key, dataset, kept = (node.directory / name for name in ("api.key", "questions.jsonl", "kept"))
    key.write_text("the-key-of-a-sample-" * 2)
    key.chmod(0o600)
    dataset.write_text('{"question": "What does a sample hold?", "answer": ""}\n' * 4)
    write_model(node.directory / "model")
    engine = {"model": node.directory / "model"}
    node.configure({"gateway": {"api_key_file": key}, "engine": {"ref": engine}})
    with node:
        load = ("--dataset", str(dataset), "--api", "completions", "--max-tokens", "4")
        server = ("--url", node.url, "--api-key-file", str(key))
        kvtierctl(node, "bench", "run", *server, *load, "--output", str(kept / "run"))
        crashed = node.pid("engine-ref")
        os.kill(crashed, signal.SIGKILL)
        wait_until(lambda: node.unit("engine-ref").automatic_restarts, 60, "the engine's restart")
        node.wait_ready()
        kvtierctl(node, "policy", "record", str(kept / "snapshots.jsonl"))
        node.configure({"engine": {"ref": {"env": {"PYTHONMALLOC": "unknown"}}}})
        node.client.reload(restart_changed=True)
        wait_until(lambda: node.unit("engine-ref").state == "failed", 400, "the change has failed")
        node.stop_daemon()
        keep_node(node, to)


def keep_node(node: RealNode, to: Path) -> None:
    """Copies the settings and the stored files of a node whose daemon has ended."""
    for pattern in (node.settings.name, "state/**/*", "run/**/*.json", "kept/**/*"):
        for file in node.directory.glob(pattern):
            if file.is_file() and "emulation" not in file.parts and file.suffix != ".lock":
                keep(file, to / file.relative_to(node.directory), node)


def wait_for(node: RealNode, event: str) -> None:
    """Until the policy has said so."""
    wait_until(lambda: any(event in e for e in policy_events(node)), 400, event)


def make_cluster(to: Path) -> None:
    """The master of three, while it is the master; and what only clusters of other modes store."""
    with Cluster(3) as lab:
        lab.wait_well(150)
        master = lab[lab.master()]
        wait_until(
            lambda: (master.directory / "state" / "returned.json").exists(), 30, "its clients are back"
        )
        for name in (
            "state/cluster/*.json",
            "state/returned.json",
            "state/endpoint-state.json",
            "run/lease*",
        ):
            for file in master.directory.glob(name):
                keep(file, to / file.name, master)
    MasterStore(to / "master.json", "lab").save(MasterRecord(epoch=3, master="b", named="a"))
    with tempfile.TemporaryDirectory() as state:
        plan: Any = SimpleNamespace(
            direct=SimpleNamespace(addresses={"b": "127.0.0.2"}, alias="", clients=())
        )
        node: Any = SimpleNamespace(
            state_dir=Path(state),
            plan=plan,
            settings=None,
            set_plan=lambda _: None,
            events=SimpleNamespace(add=print, report_damaged_file=print),
        )
        node.plan.for_master = lambda _: SimpleNamespace(files=())
        direct.save_plan = lambda *_: None
        asyncio.run(direct.DirectClients(node, ClientRecovery()).point_at_master(3, "b"))
        keep(Path(state) / "direct.json", to / "direct.json")


def make_revised(to: Path) -> None:
    """The head of an engine on two hosts, which have joined by bundles and taken a revision of the settings."""
    lab = Cluster(2, STATIC, {"engine": {"ref": {"plugin": "parts", "model": "refengine"}}})
    ca = lab.memory / "ca"
    ca.mkdir()
    install_plugin(lab.memory, "parts", SPANNING_PLUGIN)

    def run_at_ca(*words: str) -> None:
        subprocess.run([sys.executable, "-m", "kvtierd.cli", *words], cwd=ca, check=True, timeout=200)

    with mock.patch.dict(os.environ, PYTHONPATH=str(lab.memory)), contextlib.closing(lab):
        cluster = merge(lab["a"].read_settings()["cluster"], {"insecure": None})
        shared = {"cluster": cluster, "pool": {"dram": "64MiB"}}
        (ca / "kvtierd.toml").write_text(to_toml(shared))
        run_at_ca("certs", "init", ".")
        for node in lab.nodes.values():
            tls = {name: node.directory / f"{name}.pem" for name in ("ca", "cert", "key")}
            own = merge(node.read_settings(), {"cluster": None, "pool": {"dram": None}})
            node.write_drop_in("host", merge(own, {"cluster": {"tls": tls}}))
            node.settings.unlink()
            run_at_ca("-s", "kvtierd.toml", "certs", "bundle", node.name)
            kvtierctl(node, "join", "--no-start", str(ca / f"{node.name}.bundle"))
            node.start_daemon()
        lab.wait_well(150)
        (ca / "kvtierd.toml").write_text(to_toml(shared | {"policy": {"off": ["pool-small"]}}))
        run_at_ca("apply", "--cluster", "--wait", "--window", "0")
        head = lab["a"]
        kvtierctl(head, "maintenance", "begin", "b", "--reason", "a new card")
        head.stop_daemon()
        for name in REVISED_FILES:
            keep(head.directory / name, to / name, head)


def make_inventory(to: Path) -> None:
    """What ``inventory --json`` says of a hybrid and a plain model, on a host whose npu-smi and interpreter fail."""
    node = RealNode(wait=False)
    with contextlib.closing(node):
        programs, models = node.directory / "bin", node.directory / "models"
        programs.mkdir()
        for name in ("npu-smi", "broken-python"):
            (programs / name).write_text("#!/bin/sh\nexit 1\n")
            (programs / name).chmod(0o755)
        python = programs / "broken-python"
        engines = {}
        for device, (name, config) in enumerate(MODEL_CONFIGS.items()):
            (models / name).mkdir(parents=True)
            (models / name / "config.json").write_text(json.dumps(config))
            placed = {"devices": [device], "port": 8113 + device}
            engines[name] = {"plugin": "vllm-ascend", "python": python, "model": models / name, **placed}
        node.settings.write_text(
            to_toml({"pool": {"dram": "1GiB"}, "meta": {"python": python}, "engine": engines})
        )
        argv = [sys.executable, "-m", "kvtierd.cli", "inventory", "--json", "-s", str(node.settings)]
        file = node.directory / "inventory.json"
        env = os.environ | {"PATH": f"{programs}:{os.environ['PATH']}"}
        inventory = json.loads(subprocess.check_output(argv, env=env, timeout=120))
        without_this_machine = inventory | {"hostname": "sample", "environments": [], "ports_in_use": []}
        file.write_text(json.dumps(without_this_machine, indent=2))
        keep(file, to / file.name, node)


def make_host(to: Path) -> None:
    """Hugepages, one change of which was cut off, and a unit that systemd has forgotten."""
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "hugepages.json"
        ledger = HugepageLedger(path, kernel_boot_id())
        with ledger.locked():
            counts = {"page_size_bytes": 2 << 20, "before_pages": 8, "asked_pages": 64, "others_pages": 3}
            ledger.put(LedgerEntry(**counts, raised_pages=40))
            ledger.put(
                LedgerEntry(
                    **counts, raised_pages=0, node=1, intent=PageCountIntent(from_pages=8, to_pages=72)
                )
            )
        keep(path, to / path.name)
    end = ProcessExit(code=None, signal=9, at_unix_seconds=1798134630.5, requested=False)
    process = UnitProcess(
        "kvtier-pool-0", "a38e4b02d690f460", 4711, 1798134161.25, "583570c160071c1b", end, "left behind: 1"
    )
    UnitRecords(to / "systemd").record_exit(process)


def keep(file: Path, to: Path, node: RealNode | None = None) -> None:
    """Copies a file without what is this machine's; databases as SQL, of the events those that say what was done."""
    if file.suffix in {".sqlite-wal", ".sqlite-shm"}:
        return
    if file.suffix == ".sqlite":
        to = to.with_suffix(".sql")
        with sqlite3.connect(file) as db:
            (version,) = db.execute("PRAGMA user_version").fetchone()
            text = "\n".join([*db.iterdump(), f"PRAGMA user_version = {version};\n"])
    else:
        text = file.read_text()
    if file.name == "events.jsonl":
        text = "".join(line for line in text.splitlines(keepends=True) if EVENTS.search(line))
    if file.name == "record.json":
        record = json.loads(text)
        text = json.dumps(record | {"last_lines": record["last_lines"][-3:]})
    words = {boot_id(): "BOOT_ID", kernel_boot_id(): "BOOT_ID"}
    words |= {sys.executable: "PYTHON", sys.prefix: "PREFIX", str(CODE): "CODE"}
    if node is not None:
        ports = re.findall(r'(?:port = |exporter = "127.0.0.1:)(\d+)', node.settings.read_text())
        words = {str(node.directory): "ROOT"} | {port: f"PORT_{n}" for n, port in enumerate(ports)} | words
    for word, name in (words | {str(Path.home()): "HOME"}).items():
        text = re.sub(rf"(?<![\w.]){re.escape(word)}(?![\w])", f"@{name}@", text)
    to.parent.mkdir(parents=True, exist_ok=True)
    to.write_text(text)


def keep_code(to: Path) -> None:
    """Everything of ours that those processes import."""
    ours = "(m.__file__ for name, m in sys.modules.items() if name.startswith('kvtierd'))"
    ask = f"import sys, {', '.join(OUTLIVE)}; print(*{ours})"
    files = subprocess.run(
        [sys.executable, "-c", ask], check=True, capture_output=True, text=True
    ).stdout.split()
    with zipfile.ZipFile(to, "w", zipfile.ZIP_DEFLATED) as archive:
        for file in sorted(files):
            archive.write(file, str(Path(file).relative_to(CODE)))


if __name__ == "__main__":
    target = Path(__file__).parent / "stored" / sys.argv[1]
    if target.exists():
        sys.exit(f"{target} is there: samples are never changed")
    try:
        main(target)
    except BaseException:
        shutil.rmtree(target, ignore_errors=True)
        raise
