"""How kvtierctl ends, by verb and situation, and which of the files in ``settings/`` it plans.

``.venv/bin/python -m tests.compat.outcomes VERSION`` asks that release's own code and writes
``released/outcomes/VERSION.json``.
"""

import json
import os
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

from tests.compat.installed_node import InstalledNode
from tests.compat.record import as_text
from tests.support.releases import install, unpack
from tests.support.waiting import wait_until

HERE = Path(__file__).parent
RECORDS = HERE / "released" / "outcomes"
SETTINGS = HERE / "settings"

UNIT_VERBS = ("why", "logs", "start", "stop", "restart", "drain", "l3 detach", "l3 attach", "verify --yes")
READING = ("status", "status --json", "why", "events", "peers", "policy show", "version")
CHANGING = ("reload", "apply", "pause", "resume", "policy reset", "purge --yes")
OF_A_CLUSTER = ("switchover other", "promote --force")
WITH_SETTINGS = ("conf check", "plan --settings", "ssd list --settings", "hugepages show --settings")

FILES = {
    "kvtierd.toml": '[paths]\nruntime = "{0}/run"\nstate = "{0}/state"\n[pool]\ndram = "1GiB"\n',
    "unknown-key.toml": '[pool]\ndramm = "1GiB"\n',
    "huge.toml": '[node]\nseries = "emulated"\n[pool]\ndram = "900GiB"\n',
    "garbage.toml": "[[[\n",
}
WITH_A_FILE = (
    *WITH_SETTINGS, "plan --inventory", "certs show", "policy simulate", "size --log", "bench report",
    "dataset convert --output converted.jsonl --input",
)  # fmt: skip
WITHOUT_A_DAEMON = {
    "no daemon": (
        *READING, *CHANGING, *OF_A_CLUSTER, *(f"{verb} ref" for verb in UNIT_VERBS), "start --all", "stop --all",
    ),
    "missing argument": (
        "logs", "start", "stop", "restart", "drain", "l3 detach", "l3 attach", "switchover", "size", "certs issue",
        "certs bundle", "join", "ssd prepare", "ssd release", "plugin new", "bench run", "bench compare",
    ),
    "missing file": [f"{verb} missing.toml" for verb in (*WITH_A_FILE, "import")],
    "malformed file": [f"{verb} garbage.toml" for verb in WITH_A_FILE],
    "unknown setting": [f"{verb} unknown-key.toml" for verb in WITH_SETTINGS],
    "refused plan": ("plan --settings huge.toml --inventory inventory.json",),
    "good input": (
        "conf check kvtierd.toml", "plugins", "doctor --known-issues", "size --requests 1 --input 4000 --gb-per-1k 1",
        "certs init ca", "certs show ca/ca.pem", "plugin new my-engine", "dataset sample --output sample.jsonl",
    ),
    "output exists": ("certs init ca", "plugin new my-engine", "dataset sample --output sample.jsonl"),
}  # fmt: skip


def run_all(python, directory, command_lines):
    """The result of each command line, run in their order in ``directory``."""
    done = subprocess.run(
        [python, "-P", str(HERE / "kvtierctl_batch.py")],
        input=json.dumps(command_lines),
        env={name: value for name, value in os.environ.items() if not name.startswith("KVTIERD_")},
        cwd=directory,
        capture_output=True,
        text=True,
        timeout=240,
    )
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def exit_codes(python, directory, situations):
    """Situation -> command -> exit code, with the directory's kvtierd.toml. Verbs that a release lacks are left out."""
    runs = [(situation, command) for situation, commands in situations.items() for command in commands]
    command_lines = [["--settings", "kvtierd.toml", *command.split()] for _, command in runs]
    codes = {situation: {} for situation in situations}
    for (situation, command), result in zip(runs, run_all(python, directory, command_lines), strict=True):
        if "No such command" not in result["errors"]:
            codes[situation][command] = result["code"]
    return codes


def exits_without_a_daemon(python):
    with tempfile.TemporaryDirectory() as directory:
        for name, text in FILES.items():
            Path(directory, name).write_text(text.format(directory))
        Path(directory, "inventory.json").symlink_to(SETTINGS / "emulated-small" / "inventory.json")
        return exit_codes(python, directory, WITHOUT_A_DAEMON)


def exits_on_a_node(python):
    """Leads a node with a real pool and one engine through the situations."""
    codes = {}
    with InstalledNode(python) as node:

        def note(situation, *commands):
            codes.update(exit_codes(python, node.directory, {situation: commands}))

        def wait_until_stopped(*kinds):
            def states():
                return {unit.state for unit in node.status().units if unit.kind in kinds}

            wait_until(lambda: states() == {"stopped"}, 120, f"stopped: {kinds}")

        note("healthy", *READING, "logs ref", "why ref", "start ref", "verify --yes ref", "reload", "apply")
        note("unknown unit", *(f"{verb} nobody" for verb in UNIT_VERBS))
        note("not an engine", "drain meta", "l3 detach meta", "l3 attach meta", "verify --yes meta")
        note("no L3 switch", "l3 detach ref", "l3 attach ref")
        note("no cluster", *OF_A_CLUSTER)
        note("not confirmed", "purge")
        note("paused", "pause", *READING, "resume")

        settings = node.settings.read_text()
        node.configure({"engine": {"ref": {"no_such_key": 1}}})
        socket = "--socket run/kvtierd.sock"
        note("settings became invalid", f"reload {socket}", f"apply {socket}", f"status {socket}")
        node.settings.write_text(settings)
        note("settings were mended", "reload")
        node.wait_ready()

        note("engine runs", "policy reset", "purge --yes", "restart ref")
        node.wait_ready()
        note("last engine", "stop ref")
        wait_until_stopped("engine")
        note(
            "all engines stopped",
            *READING,
            "logs ref",
            "stop ref",
            "drain ref",
            "verify --yes ref",
            "stop --all",
        )
        wait_until_stopped("pool", "meta", "endpoint")
        note("all units stopped", *READING, "stop --all")
    return codes


def plans(python):
    """For each file in ``settings/``: "planned", or the codes with which it is refused on the host recorded beside it."""
    files = sorted(SETTINGS.glob("*/*.toml"))
    results = run_all(python, "/", [_plan_command(file) for file in files])
    verdicts = {}
    for file, result in zip(files, results, strict=True):
        verdicts.setdefault(file.parent.name, {})[file.name] = _verdict(result)
    return verdicts


def _plan_command(file):
    command = [
        "plan",
        "--json",
        "--settings",
        str(file),
        "--inventory",
        str(file.with_name("inventory.json")),
    ]
    if cluster := tomllib.loads(file.read_text()).get("cluster"):
        command += ["--node", cluster["peers"][0]["name"]]
    return command


def _verdict(result):
    if result["code"] == 0:
        return "planned"
    answer = json.loads(result["output"])
    reasons = answer.get("refusals") or [answer["error"]]
    return "refused: " + ", ".join(sorted({reason["code"] for reason in reasons}))


PARTS = {"exits without a daemon": exits_without_a_daemon, "exits on a node": exits_on_a_node, "plans": plans}


def recorded(version):
    return json.loads((RECORDS / f"{version}.json").read_text())


def record(version):
    target = RECORDS / f"{version}.json"
    if target.exists():
        sys.exit(f"{target} is there: records are never changed")
    with tempfile.TemporaryDirectory() as directory:
        python = install(unpack(version, Path(directory, "source")), Path(directory, "environment"))
        outcomes = {part: observe(python) for part, observe in PARTS.items()}
    target.write_text(as_text(outcomes) + "\n")


if __name__ == "__main__":
    record(sys.argv[1])
