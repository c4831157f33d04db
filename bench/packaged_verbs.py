"""``python -m bench.packaged_verbs``: kvtierctl's verbs from today's packages, beside the previous release's (root).

Each set is installed in a small Debian, where a node runs. The figures are kvtierctl's processor time, taken in turns.
"""

import contextlib
import shutil
import statistics
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from bench.report import Row, report_and_exit
from kvtierd.base.releases import PREVIOUS_RELEASE
from kvtierd.node.planning.inputs import emulator_cache_directory
from tests.support.debian import ROOT, Debian, debian_image
from tests.support.installed import debs
from tests.support.packages import checkout_release, released
from tests.support.releases import build_driver

RUNS = 7
MAX_RATIO = 1.1
EXAMPLE = "/usr/share/doc/kvtierd/examples/single-host-a2.toml"
VERBS = (
    "--version",
    "status",
    "status --json",
    "engines",
    "events",
    "why",
    "logs ref",
    "plugins",
    "conf check /etc/kvtierd/kvtierd.toml",
    "apply --dry-run",
    "rollback --list",
    "plan",
    f"plan --settings {EXAMPLE} --inventory /srv/host.json",
    "import --inventory /srv/host.json /srv/serve.sh",
    "doctor",
)
SETTINGS = """
[node]
series = "emulated"
[pool]
dram = "64MiB"
host_reserve = "256MiB"
host_free = "256MiB"
[[engine]]
name = "ref"
plugin = "refengine"
args = { preset = "tiny" }
"""
# It runs in the guest, and answers each verb in a pipe with the seconds that it took.
MEASURE = """
import re, resource, subprocess, time
subprocess.Popen(["kvtierd"], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
while not re.search("engine-ref +ready", subprocess.getoutput("kvtierctl status")):
    time.sleep(1)
with open("/srv/verbs") as verbs, open("/srv/seconds", "w") as answers:
    for verb in verbs:
        before = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
        subprocess.run(["kvtierctl", *verb.split()], capture_output=True)
        print(sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before, file=answers, flush=True)
"""


def start_guest(packages: Path, directory: Path, stack: contextlib.ExitStack):
    """Returns a function that runs a verb in a guest with these packages, and returns its processor time."""
    directory.mkdir()
    debian = Debian.unpack(debian_image(), directory)
    debian.install(*debs(packages))
    shutil.copytree(emulator_cache_directory(), debian.path("/root/.cache/kvtierd/emulator"), symlinks=True)
    shutil.copy(ROOT / "tests/fixtures/inventory/a2-2cards.json", debian.path("/srv/host.json"))
    debian.path("/srv/serve.sh").write_text("vllm serve /data/m --port 8113\n")
    debian.path("/etc/kvtierd/kvtierd.toml").write_text(SETTINGS)
    debian.run("mkfifo", "/srv/verbs", "/srv/seconds")
    stack.enter_context(ThreadPoolExecutor()).submit(
        debian.run, "python3", "-c", MEASURE, timeout_seconds=1800
    )
    verbs = stack.enter_context(debian.path("/srv/verbs").open("w"))
    answers = stack.enter_context(debian.path("/srv/seconds").open())

    def run(verb: str) -> float:
        print(verb, file=verbs, flush=True)
        return float(answers.readline())

    return run


def rows() -> list[Row]:
    build_driver(PREVIOUS_RELEASE, emulator_cache_directory())
    build_driver("HEAD", emulator_cache_directory())
    found = []
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as stack:
        today = start_guest(checkout_release(), Path(directory, "today"), stack)
        previous = start_guest(released(), Path(directory, "previous"), stack)
        for verb in VERBS:
            pairs = [(today(verb), previous(verb)) for _ in range(RUNS)]
            ratio = statistics.median(own / other for own, other in pairs)
            figure = f"{ratio:.2f} x {PREVIOUS_RELEASE} ({statistics.median(own for own, _ in pairs):.2f} s)"
            found.append(
                Row(verb.replace(EXAMPLE, "EXAMPLE"), figure, f"<= {MAX_RATIO} x", ratio <= MAX_RATIO)
            )
    return found


if __name__ == "__main__":
    report_and_exit(rows())
