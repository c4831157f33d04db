"""What others wrote reaches people as text, whichever verb shows it."""

import ast
import functools
import io
import json
import sys
from pathlib import Path
from unittest import mock

import pytest
from hypothesis import example, given
from rich.cells import cell_len

import kvtierd.cli
from kvtierd.checks import Check, Outcome
from kvtierd.cli import doctor, inventory, main, plan, plugins
from kvtierd.cli.progress import ProgressLine
from kvtierd.cli.workload import demo, verify
from kvtierd.control.client import ControlClient
from kvtierd.control.handlers import SERVICE
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.doctor.run import CheckResult
from kvtierd.engines.verify.steps import Proof
from kvtierd.engines.verify.verdict import VerifyFault, VerifyStep
from kvtierd.errors import KvtierError
from kvtierd.node.planning.inputs import plan_for, read_inventory
from kvtierd.plan.engine import TierTokens
from kvtierd.plugins import load_plugins
from kvtierd.settings import load_settings
from kvtierd.tools.load.stream import Completion
from tests.compat.fake_daemon import filled
from tests.compat.printed import ASKING
from tests.support.hostile_text import FEW, HOSTILE, assert_fit_for_people

NO_TEXT = {"purge"}  # seconds


class Terminal(io.TextIOWrapper):
    """A terminal that knows no colours, so that every control character in it is somebody else's."""

    def __init__(self):
        super().__init__(io.BytesIO(), encoding="utf-8", newline="\n", write_through=True)

    def isatty(self):
        return True

    def told(self):
        return self.buffer.getvalue().decode()


@pytest.fixture
def terminal(monkeypatch):
    """Runs a function on a terminal that is wide enough for everything; what was written on it."""
    monkeypatch.setenv("TERM", "dumb")
    monkeypatch.setenv("COLUMNS", "100000")
    monkeypatch.setenv("LINES", "100")  # without it rich takes 80 columns for a dumb terminal

    def run(function):
        out = Terminal()
        with mock.patch.object(sys, "stdout", out), mock.patch.object(sys, "stderr", out):
            function()
        return out.told()

    return run


def kvtierctl(*arguments):
    with pytest.raises(SystemExit) as ended:
        main([str(a) for a in arguments])
    return ended.value.code


class Texts(dict):
    """The same text for every field that has none here."""

    def __init__(self, text, **more):
        super().__init__(more, state="failed", policy_json='{"dry_run": true}', adjustments_json="{}")
        self._text = text.encode("utf-8", "replace").decode()  # as gRPC takes it
        row = {"number": 1, "author": "a", "at_unix_seconds": 1, "changes": [self._text], "outcome": "taken"}
        self["history_json"] = json.dumps({"rows": [row]})
        entry = {"id": 1, "at": 1, "source": "apply", "outcome": "good", "changes": [self._text]}
        self["entries_json"] = json.dumps({"history": [entry]})

    def get(self, name, default=None):
        return super().get(name, self._text)


def answering(text):
    """A daemon in whose answers this text is everywhere."""
    texts = Texts(text)

    def reply(client, rpc, request):
        return filled(SERVICE.methods_by_name[rpc].output_type, texts)

    return mock.patch.multiple(ControlClient, _call=reply, _stream=lambda *call: iter([reply(*call)]))


@pytest.mark.slow
@pytest.mark.parametrize("verb", sorted(ASKING))
def test_what_the_daemon_says(terminal, verb):
    @FEW
    @given(HOSTILE)
    @example("exit 1; its last line: [/INST] [/dev/davinci0] [rank0] \x1b[31m")
    def check(text):
        for words in ASKING[verb]:
            with answering(text):
                shown = terminal(functools.partial(kvtierctl, *verb.split(), *words))
            assert_fit_for_people(shown, "" if verb in NO_TEXT else text.encode("utf-8", "replace").decode())

    check()


INVENTORY = read_inventory(Path("tests/fixtures/inventory/a2-2cards.json"))
PLAN = plan_for(
    load_settings(Path("tests/fixtures/plans/single-host-a2.toml").absolute()), INVENTORY, load_plugins()
)
TOKENS = TierTokens(prompt=4, l1=1, l2=1, l3=1, computed=1)


def show_doctor(text):
    check = Check("host.x", text, text, text, lambda _: None)
    doctor._print_results((CheckResult(check, Outcome("fail", text)),), include_passed=True, hints=True)


def show_plugins(text):
    row = {
        "distribution": text,
        "name": text,
        "version": text,
        "details": [],
        "problem": text,
        "warnings": [text],
    }
    driver = {
        "name": text,
        "package": text,
        "versions": text,
        "knows": [text],
        "default_port": 1,
        "problems": [text],
    }
    plugins._print_plugin_table([row, {**row, "details": [driver]}])


def show_demo(text):
    passes = [demo.DemoPass(text, (Completion("t", 0.1, {"prompt_tokens": 9}),), demo.HitTokens(1, 1))]
    demo._print_passes(passes)


def show_error(text):
    with mock.patch("kvtierd.plugins.load_plugins", side_effect=KvtierError(text, why=text, hint=text)):
        assert kvtierctl("plugins") == 1


SHOWN = {
    "error": show_error,
    "doctor": show_doctor,
    "plugins": show_plugins,
    "demo": show_demo,
    "inventory": lambda text: inventory._print_inventory(
        INVENTORY.model_copy(update={"hostname": text, "problems": (text,)})
    ),
    "plan": lambda text: plan.print_plan(PLAN.model_copy(update={"node": text, "memcache_version": text})),
    "verify": lambda text: verify._print_proof(
        Proof(text, 7, (VerifyStep("cold", TOKENS, text, 1.0),), VerifyFault("c", text, text), (text,))
    ),
}  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize("what", SHOWN)
def test_what_does_not_come_from_the_daemon(terminal, what):
    @FEW
    @given(HOSTILE)
    @example("[/INST] [rank0]")
    def check(text):
        lines = text.split("\n") if what == "error" else [text]  # an error may have several
        shown = terminal(lambda: SHOWN[what](text))
        for line in lines:
            assert_fit_for_people(shown, line)

    check()


@pytest.mark.slow
def test_a_file_with_anything_in_it(terminal, tmp_path):
    @FEW
    @given(HOSTILE)
    def check(text):
        for name in ("kvtierd.toml", "mmc-meta.conf"):
            file = tmp_path / name
            file.write_bytes(
                f"[pool]\n{text} = 1\n".encode("utf-8", "surrogateescape" if "\udcff" in text else "replace")
            )
            assert_fit_for_people(terminal(lambda file=file: kvtierctl("conf", "check", file)), name)

    check()


def test_progress_on_a_terminal_and_in_a_file(terminal, monkeypatch, capsys):
    def show():
        with ProgressLine(quiet=False) as say:
            say("[/INST] \x1b]0;title\x07")

    monkeypatch.setenv("TERM", "xterm")
    shown = terminal(show)
    assert r"[/INST] \x1b]0;title\x07" in shown
    assert "\x1b]0;" not in shown
    show()
    assert capsys.readouterr().err.endswith("] [/INST] \\x1b]0;title\\x07\n")


# -- logs, and what programs read

LINE = "\x1b[0;36m(EngineCore pid=7)\x1b[0;0m \x1b]0;title\x07[rank0]\t中文"


def test_logs_are_safe_on_a_terminal_and_as_they_are_in_a_file(terminal, capsys):
    with answering(LINE):
        assert terminal(lambda: kvtierctl("logs", "x")) == (
            "(EngineCore pid=7) \\x1b]0;title\\x07[rank0]\t中文\n" * 2  # the message's first and further line
        )
        kvtierctl("logs", "x")
    assert capsys.readouterr().out == f"{LINE}\n" * 2


@pytest.mark.parametrize("verb", ["status", "events", "logs x", "start x"])
def test_json_has_what_was_written(terminal, verb):
    with answering(LINE):
        told = terminal(lambda: kvtierctl(*verb.split(), "--json"))
    document, _, warning = told.partition("kvtierctl: warning: ")  # a terminal shows stderr too
    assert json.dumps(LINE) in document
    for each in document.splitlines() if verb == "logs x" else [document]:
        json.loads(each)
    assert "\x1b" not in warning


def test_a_locale_without_the_characters_is_no_reason_to_fail(monkeypatch):
    out = io.TextIOWrapper(io.BytesIO(), encoding="latin-1")
    monkeypatch.setattr(sys, "stdout", out)
    with answering("é中"):
        assert kvtierctl("events") == 0
    assert "é\\u4e2d" in out.buffer.getvalue().decode("latin-1")


# -- tables


def test_wide_characters_keep_the_tables_straight(terminal):
    units = [pb.Unit(id=name, state="ready", reason="why") for name in ("ref", "引擎一", "é", "👩‍👩‍👧")]
    reply = pb.StatusReply(node="n", units=units)
    with mock.patch.object(ControlClient, "status", return_value=reply):
        lines = terminal(lambda: kvtierctl("status")).splitlines()
    assert len({cell_len(line[: line.index("ready")]) for line in lines if "ready" in line}) == 1

    def row(name):
        driver = {
            "name": name,
            "package": "p",
            "versions": "",
            "knows": [],
            "default_port": 1,
            "problems": ["why"],
        }
        return {
            "distribution": name,
            "name": name,
            "version": "1",
            "details": [driver],
            "problem": "",
            "warnings": [],
        }

    lines = terminal(lambda: plugins._print_plugin_table([row("ref"), row("引擎一")])).splitlines()[1:]
    assert len({cell_len(line[: line.index("why")]) for line in lines}) == 1


# -- the only doors

DOORS = {"common.py", "console.py"}
PRINTING = {"print", "typer.echo", "typer.secho", "sys.stdout.write", "sys.stderr.write", "os.write"}
ALLOWED = {"Group", "RenderableType", "Padding", "Table", "Live", "box", "Progress", "BarColumn", "DownloadColumn",
           "TimeRemainingColumn"}  # fmt: skip


@pytest.mark.slow
def test_verbs_print_only_through_the_functions_that_make_text_safe():
    wrong = []
    for file in Path(kvtierd.cli.__file__).parent.glob("*.py"):
        for node in ast.walk(ast.parse("" if file.name in DOORS else file.read_text())):
            names = []
            if isinstance(node, ast.Call) and ast.unparse(node.func) in PRINTING:
                names = [ast.unparse(node.func)]
            elif isinstance(node, ast.Import):
                names = [name.name for name in node.names if name.name.startswith("rich")]
            elif isinstance(node, ast.ImportFrom) and (node.module or "").startswith("rich"):
                names = [name.name for name in node.names if name.name not in ALLOWED]
            wrong += [f"{file.name}:{node.lineno}: {name}" for name in names]
    assert not wrong, "print with print_text, print_json or kvtierd.cli.console"
