"""Runs a short ``kvtierctl bench compare`` on the demo node, with more documents than fit into L1."""

import contextlib
import shutil
import tempfile
import time
from pathlib import Path
from typing import Final

import platformdirs

from kvtierd.errors import StateError
from kvtierd.plugins import load_plugins
from kvtierd.settings.sources import DROP_IN_DIRECTORY
from kvtierd.tools.compare.sequence import Comparison, compare
from kvtierd.tools.dataset.convert import ConvertOptions, convert
from kvtierd.tools.dataset.sample import write_sample
from kvtierd.tools.load.runner import LoadSettings
from kvtierd.tools.load.start import RunRequest
from kvtierd.tools.report.plots import import_headless_pyplot
from kvtierd.tools.report.write import Report, write_report
from kvtierd.workload.demo import ENGINE, DemoNode, Say

DOCUMENTS: Final = 4
WORDS: Final = 36  # about 230 bytes, which are the reference engine's tokens
L1: Final = "2MiB"  # holds two documents
MAX_TOKENS: Final = 2
KEPT_REPORTS: Final = 10


def load_comparison_libraries() -> None:
    """Imports the plugins and matplotlib. The first time, that takes several seconds."""
    load_plugins()
    import_headless_pyplot()


def run_demo_comparison(node: DemoNode, say: Say) -> Report:
    """Sends four documents twice in each cache mode and writes the report to the user's cache directory.

    Restarts the engine and purges the pool. Shrinks the engine's L1 with a drop-in, which stays in place.

    Raises:
        KvtierError: a mode could not be set or measured, or the report cannot be written.
    """
    small = node.settings.parent / DROP_IN_DIRECTORY / "50-small-l1.toml"
    small.parent.mkdir(exist_ok=True)
    small.write_text(f'[[engine]]\nname = "{ENGINE}"\n[engine.args]\nl1 = "{L1}"\n', encoding="utf-8")
    raw = node.directory / "sample.jsonl"
    dataset = node.directory / "qa.jsonl"
    write_sample(raw, records=DOCUMENTS, shortest=WORDS, longest=WORDS, seed=1)
    convert(
        ConvertOptions(
            inputs=(raw,), output=dataset, min_length=0, max_length=WORDS, repeat=2, output_format="qa"
        )
    )
    # Only the second pass of each mode is reported, so the first is its warm-up.
    load = LoadSettings(model="", max_tokens=MAX_TOKENS, api="completions", warm_up=0)
    comparison = Comparison(
        ENGINE, node.settings, RunRequest(dataset, node.directory / "compare", load), node.max_wait_seconds
    )
    runs = compare(comparison, node.client, say=say).last_passes
    return write_report(runs, create_report_directory(Path(platformdirs.user_cache_dir("kvtierd"))))


def create_report_directory(cache: Path) -> Path:
    """Creates a unique report directory, links ``demo-report`` to it, and removes the oldest reports.

    Raises:
        StateError: the directory cannot be created.
    """
    reports = cache / "demo-reports"
    try:
        reports.mkdir(parents=True, exist_ok=True)
        earlier = sorted(reports.iterdir(), reverse=True)
        directory = Path(
            tempfile.mkdtemp(prefix=time.strftime("%Y%m%dT%H%M%SZ-", time.gmtime()), dir=reports)
        )
    except OSError as error:
        raise StateError(
            f"cannot make a directory for the report in {reports}: {error.strerror}",
            hint="set XDG_CACHE_HOME to a directory that this user may write",
        ) from error
    for old in earlier[KEPT_REPORTS - 1 :]:
        shutil.rmtree(old, ignore_errors=True)
    newest = cache / "demo-report"
    # Another demo may make its link in between, or a directory may have the name.
    with contextlib.suppress(OSError):
        newest.unlink(missing_ok=True)
        newest.symlink_to(directory.relative_to(cache))
    return directory
