"""The JSON that kvtierctl's verbs print: each is run, on recorded hosts and against a daemon that answers everything."""

import contextlib
import functools
import io
import json
import os
import signal
import sys
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import typer

from kvtierd.cli import main
from kvtierd.cli.workload.demo import DemoPass, HitTokens, _print_json
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.doctor.bundle import Bundle, BundlePart
from kvtierd.engines.verify.steps import Proof
from kvtierd.engines.verify.verdict import VerifyFault, VerifyStep
from kvtierd.host.view import HostView
from kvtierd.node.history.differences import describe_history
from kvtierd.node.history.entries import Entry, SettingsHistory
from kvtierd.node.history.store import HistoryStore
from kvtierd.node.planning.inputs import read_inventory
from kvtierd.plan.adjustments import AddedHolder, Adjustments
from kvtierd.plan.engine import TierTokens
from kvtierd.plan.inventory import Disk
from kvtierd.plan.model import HugepagePlan, NodePlan, PoolPlan
from kvtierd.policy.recording import format_snapshot_line
from kvtierd.revisions.model import History, HistoryRow
from kvtierd.settings import Settings
from kvtierd.settings.copies import load_and_copy
from kvtierd.tools.compare.sequence import ComparisonResult
from kvtierd.tools.load.stream import Completion
from kvtierd.tools.report.plots import RenderedPlot
from kvtierd.tools.report.write import Report
from kvtierd.trial.report import TrialReport, TrialStep
from kvtierd.trial.starting import TrialUnitError
from tests.compat.fake_daemon import fake_daemon, filled
from tests.compat.json_fields import json_fields
from tests.compat.settings_keys import LEAST
from tests.support import scenes
from tests.support.fake_kernel import FakeKernel
from tests.support.fake_openai import FakeOpenAi, serving
from tests.support.mocks import mock_of
from tests.support.ports import free_port

ROOT = Path(__file__).parents[2]
FIXTURES = ROOT / "tests" / "fixtures"
A2 = ("--settings", FIXTURES / "plans/single-host-a2.toml")
"""A host with NPUs whose settings can be planned."""

ASKING = {
    "apply": [()],
    "drain": [("x",)],
    "engines": [()],
    "events": [()],
    "history": [()],
    "l3 attach": [("x",)],
    "l3 detach": [("x",)],
    "logs": [("x",)],
    "maintenance begin": [("x",)],
    "maintenance end": [("x",)],
    "pause": [()],
    "peers": [()],
    "policy reset": [()],
    "policy show": [()],
    "promote": [("--force",)],
    "purge": [("--yes",)],
    "reload": [()],
    "restart": [("x",)],
    "resume": [()],
    "start": [("x",), ("--all",)],
    "status": [()],
    "stop": [("x",), ("--all",)],
    "switchover": [("x",)],
    "version": [()],
    "why": [()],
}
"""Verbs that print what the daemon says, with the arguments of each run."""


def run(*arguments: object) -> tuple[int, list[Any]]:
    """The exit code of kvtierctl, and the JSON documents on its output."""
    told = io.StringIO()
    with contextlib.redirect_stdout(told):
        try:
            main([str(argument) for argument in arguments])
        except SystemExit as ended:
            code = ended.code or 0
        except Exception:
            code = 1
            traceback.print_exc(limit=-1)
    text, documents = told.getvalue().strip(), []
    while text.startswith(("{", "[")):
        document, end = json.JSONDecoder().raw_decode(text)
        documents.append(document)
        text = text[end:].strip()
    return int(code), documents


def printed(directory: Path) -> dict[str, Any]:
    """The fields of each verb's JSON, without verbs that fail; files that verbs write go into the directory."""
    documents: dict[str, list[Any]] = {}

    def note(verb: str, *arguments: object) -> None:
        _, made = run(*verb.split(), *arguments, "--json")
        if made and list(made[0]) != ["error"]:
            documents.setdefault(verb, []).extend(made)
        else:
            print(f"kvtierctl {verb} {' '.join(map(str, arguments))} failed: {made}", file=sys.stderr)

    with _apart_from_this_host():
        _ask_the_daemon(directory, note)
        _roll_back(directory, note)
        _look_at_hosts(directory, note)
        (directory / "serve.sh").write_text("vllm serve /m --enforce-eager")
        note("import", directory / "serve.sh", "--inventory", FIXTURES / "inventory/a2-8cards.json")
        _use_disks(directory, note)
        _try_the_pool(note)
        _make_files(directory, note)
        _send_load(directory, note)
        documents["demo"] = [_demo()]
    return {verb: json_fields(*made) for verb, made in documents.items()}


def exit_codes(directory: Path) -> dict[str, Any]:
    """What kvtierctl ends with, by what happened, and the fields in which --json tells of an error."""
    bad = directory / "nothing.toml"
    bad.touch()
    with _apart_from_this_host(), contextlib.redirect_stderr(io.StringIO()):
        ends = {
            "good": run("plugins"),
            "bad": run("conf", "check", bad),
            "wrong usage": run("no-such-verb"),
            "no daemon": run("--socket", directory / "nobody", "status", "--json"),
        }
        with mock.patch("platform.python_version", side_effect=KeyboardInterrupt):
            ends["interrupted"] = run("version", "--socket", directory / "nobody")
    return {what: {"code": code, "fields": json_fields(*made)} for what, (code, made) in ends.items()}


def doctor_checks() -> list[str]:
    """The ids of all checks."""
    with _apart_from_this_host():
        _, (found,) = run("doctor", "--root", FIXTURES / "hosts" / "a2-openeuler", "--json")
    return sorted(check["id"] for check in found["checks"])


Note = Callable[..., None]


@contextlib.contextmanager
def _apart_from_this_host() -> Iterator[None]:
    """Without variables for kvtierctl, with the signals as they were, and with its options read once for all runs."""
    signals = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)}
    kept = {name: value for name, value in os.environ.items() if not name.startswith(("KVTIERD_", "OPENAI_"))}
    try:
        with (
            mock.patch.dict(os.environ, kept, clear=True),
            mock.patch("typer.main.get_command", functools.cache(typer.main.get_command)),
        ):
            yield
    finally:
        for number, handler in signals.items():
            signal.signal(number, handler)


def _ask_the_daemon(directory: Path, note: Note) -> None:
    socket = directory / "s"
    changed = Adjustments(evict_high=71, evict_low=51, holders=(AddedHolder(index=1, dram_bytes=1),))
    revision = HistoryRow(
        number=2, author="x", at_unix_seconds=1.5, changes=("x",), returns_to=1, outcome="taken"
    )
    texts = {
        "policy_json": Settings.model_validate(LEAST).policy.model_dump_json(),
        "adjustments_json": changed.model_dump_json(),
        "entries_json": json.dumps(describe_history(SettingsHistory(), directory)),
        "history_json": History(rows=(revision,)).encode().decode(),
    }
    installed = mock.patch("importlib.metadata.version", return_value="1.0")  # MemCache, also where it is not
    with fake_daemon(socket, texts), installed:
        for verb, runs in ASKING.items():
            for arguments in runs:
                note(verb, *arguments, "--socket", socket)
    bundle = Bundle(directory / "bundle.tar.gz", 1, (BundlePart("status.json", 1, "no answer"),))
    with mock.patch("kvtierd.doctor.bundle.write_bundle", mock.AsyncMock(return_value=bundle)):
        note("support-bundle", "--socket", socket)


def _roll_back(directory: Path, note: Note) -> None:
    settings = directory / "changed.toml"
    settings.write_text('[pool]\ndram = "1GiB"\n')
    stored = HistoryStore(directory, settings, print)
    good = Entry(at_unix_seconds=1.5, digest="good", files=load_and_copy(settings)[1])
    stored.settings = stored.settings.with_accepted(good, {}).with_good(1.5)
    stored.save()
    settings.write_text('[pool]\ndram = "2GiB"\n')
    socket = directory / "r"
    with fake_daemon(socket, {"state_directory": str(directory)}):
        for options in ((), ("--list",)):
            note("rollback", *options, "--settings", settings, "--socket", socket)


def _look_at_hosts(directory: Path, note: Note) -> None:
    for inventory in ("a2-2cards", "no-hugepages"):
        note("plan", *A2, "--inventory", FIXTURES / "inventory" / f"{inventory}.json")
    direct = directory / "direct.toml"
    two_hosts = (FIXTURES / "plans/two-hosts-a2.toml").read_text()
    direct.write_text(two_hosts.replace("[meta]", '[meta]\nendpoint = "direct"\ntls = true'))
    for verb in ("revisions allow", "revisions deny"):
        note(verb, "--settings", direct)
    with (
        mock.patch("kvtierd.cli.revisions.nodes.ClusterNodes") as nodes,
        mock.patch("kvtierd.cli.revisions.own_copy.OwnCopy.fetch", return_value=(directory / "kept", True)),
    ):
        nodes.return_value.__enter__.return_value.find_head.return_value.number = 2
        note("revisions fetch", "--settings", direct)
    inventory = FIXTURES / "inventory" / "a2-8cards.json"
    note("plan", "--settings", direct, "--node", "host-a", "--inventory", inventory)
    taken = mock.AsyncMock(return_value=read_inventory(inventory))
    with mock.patch("kvtierd.host.inventory.take_inventory", taken):
        note("inventory", "--python", "python3")
    note("doctor", "--root", FIXTURES / "hosts" / "a2-openeuler")
    note("doctor", "--known-issues")
    note("plugins")
    bad = directory / "bad.toml"
    bad.write_text("[pool]\ndramm = 1\n")
    note("conf check", bad)
    settings = directory / "kvtierd.toml"
    settings.write_text(f'[paths]\nstate = "{directory}"\n[pool]\ndram = "1GiB"\n')
    kernel = FakeKernel(directory / "kernel")
    plan = mock_of(
        NodePlan,
        refusals=(),
        hugepages=HugepagePlan(pages=5),
        pool=mock_of(PoolPlan, dram_bytes_per_provider=1),
    )
    with (
        mock.patch("kvtierd.node.host_setup.HugepageFiles", return_value=kernel),
        mock.patch("kvtierd.host.view.HostView", functools.partial(HostView, kernel.root)),
        mock.patch(
            "kvtierd.node.planning.host_plan.plan_this_host", mock.AsyncMock(return_value=(plan, None))
        ),
    ):
        for action in ("reserve", "show", "release"):
            note("hugepages", action, "--settings", settings)


def _use_disks(directory: Path, note: Note) -> None:
    disk = Disk(name="/dev/example", path="/dev/example", identity="i", size_bytes=1 << 40, holds=("ext4",))
    settings = directory / "ssd.toml"
    settings.write_text(f'[paths]\nstate = "{directory}"\n[pool]\ndram = "1GiB"\nssd = ["{disk.name}"]\n')
    found = mock.AsyncMock(return_value=disk)
    with (
        mock.patch.multiple("kvtierd.pool.ssd.ownership", prepare=found, release=lambda *_: disk.identity),
        mock.patch("kvtierd.host.disks.inspect_disk", found),
    ):
        note("ssd list", "--settings", settings)
        for verb in ("ssd prepare", "ssd release"):
            note(verb, disk.name, "--settings", settings)


def _try_the_pool(note: Note) -> None:
    def fill_report(_settings: Settings, _plugins: object, report: TrialReport, **_: object) -> None:
        error = TrialUnitError("it has failed", why="why", hint="do")
        error.output = ("a line",)
        report.add(TrialStep("plan", "planned", 0.5))
        report.add(TrialStep("direct: pool-0", seconds=0.5, error=error))
        report.untried = ["other hosts"]

    with mock.patch("kvtierd.trial.run.run_trial", fill_report), mock.patch("structlog.configure"):
        note("trial", *A2)


def _make_files(directory: Path, note: Note) -> None:
    first = FIXTURES / "dataset" / "first.jsonl"
    note("certs init", directory / "ca")
    note("certs issue", "a", "--address", "10.0.0.1", "--cluster", "c", "--ca", directory / "ca")
    note("certs show", directory / "ca" / "a.pem")
    node, peers = (
        directory / "node.toml",
        [f'{{name="{n}", address="127.0.78.{i}"}}' for i, n in enumerate("abc", 1)],
    )
    node.write_text(
        f'pool.dram = "1GiB"\nnode.name = "a"\npaths.state = "{directory}/voter"\n[cluster]\nmode = "lease"\n'
        f"port = {free_port()}\npeers = [{', '.join(peers)}]\n"
        f'tls = {{ca="{directory}/tls/ca.pem", cert="{directory}/tls/node.pem", key="{directory}/tls/node.key"}}\n'
    )
    note("certs bundle", "a", "--ca", directory / "ca", "--settings", node)
    for verb in ("join", "certs install"):
        note(verb, directory / "ca" / "a.bundle", "--settings", node)
    note("voters accept", "--settings", node)
    note("voters recover", "--epoch", 1, "--settings", node)
    note("plugin new", "my-engine", "--dest", directory / "my-engine")
    note("dataset convert", "--input", first, "--output", directory / "converted.jsonl")
    note("dataset sample", "--output", directory / "sample.jsonl")
    log = directory / "vllm.log"
    log.write_text("Available KV cache memory: 9.21 GiB\nGPU KV cache size: 150,800 tokens\n")
    note("size", "--log", log, "--cards", 4)
    note("size", "--requests", 1, "--input", 4000, "--gb-per-1k", 1)
    trace = directory / "trace.jsonl"
    trace.write_text('{"timestamp": 0, "input_length": 300, "output_length": 9, "hash_ids": [1, 2, 3]}\n' * 2)
    note("size", "--trace", trace, "--bytes-per-token", 1000, "--sample", 0.999)
    recorded = directory / "recorded.jsonl"
    failing = scenes.snapshot(engines=(scenes.engine("one", failed=50), scenes.engine("two")))
    recorded.write_text(
        "".join(format_snapshot_line(scenes.at(scenes.NOW + 15 * n, failing)) + "\n" for n in range(5))
    )
    note("policy simulate", recorded, "--settings", ROOT / "examples" / "emulation.toml")


def _send_load(directory: Path, note: Note) -> None:
    asked = directory / "qa.jsonl"
    asked.write_text('{"question": "q", "answer": ""}\n' * 4)
    load = ("--dataset", asked, "--model", "fake", "--max-tokens", 4, "--concurrency", 2)
    server = FakeOpenAi(ttft=0.05, fault="429", every=2)
    server.after = 3
    never_late = mock.patch("kvtierd.tools.load.runner.LATE_SECONDS", 60)  # a busy machine adds a note
    with serving(server) as url, never_late:
        note("bench run", "--url", url, "--engine-kind", "vllm", *load, "--output", directory / "run")
    done = ComparisonResult({"no-cache": [directory / "run"], "prefix-cache": [directory / "run"]})
    drawn = mock.Mock(return_value=RenderedPlot("plot", "", b"", ""))  # drawing takes seconds
    plots = dict.fromkeys(("distribution_plot", "timeline_plot", "comparison_plot"), drawn)
    with (
        mock.patch.multiple("kvtierd.tools.report.write", **plots),
        mock.patch("kvtierd.tools.compare.sequence.compare", return_value=done),
    ):
        note("bench report", directory / "run", directory / "run", "--output", directory / "report")
        note(
            "bench compare",
            "x",
            *load,
            "--output",
            directory / "compared",
            "--yes",
            "--socket",
            directory / "s",
        )
    config = ("--url", "http://127.0.0.1:1", "--tokenizer", directory, "--output", directory / "aisbench")
    note("bench aisbench-config", *load, *config)
    steps = (VerifyStep("cold", TierTokens(prompt=4, l1=1, l2=1, l3=1, computed=1), "t", 1.0),)
    proof = Proof("e", 7, steps, VerifyFault("partly-restored", "why", "do"), ("a remark",))
    with mock.patch("kvtierd.engines.verify.steps.verify_engine", mock.AsyncMock(return_value=proof)):
        note("verify", "--url", "http://127.0.0.1:1", "--engine", "vllm")


def _demo() -> Any:
    """What demo prints at its end, without the minute before it."""
    told = io.StringIO()
    passes = [DemoPass("cold", (Completion("t", 0.1, {"prompt_tokens": 9}),), HitTokens(1, 1))]
    report = Report([{}], "", [Path("report.html")])
    with contextlib.redirect_stdout(told):
        _print_json(passes, filled(pb.StatusReply.DESCRIPTOR, {}), report, same=True, seconds=1.0)
    return json.loads(told.getvalue())
