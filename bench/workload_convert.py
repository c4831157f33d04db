"""What `kvtierctl dataset convert` costs: speed, peak memory, and the published script beside it.

``python -m bench.workload_convert [SCRIPT]``. SCRIPT is a copy of the conversion script that the practice guide prints
(not ours to ship); with it both convert the same file in one run, in turn, each in a process of its own.
"""

import filecmp
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

from bench.report import Row, report_and_exit
from kvtierd.tools.dataset.sample import write_sample

RECORDS = 830  # ten times these are 200 MB
ROUNDS = 3
# By --max-length: all records, and 30 MB of output, where the start takes most of the time.
MIN_SPEED_UPS = {8192: 3, 2400: 1.5}
ARGUMENTS = ["--top-n", "100000", "--min-length", "0", "--repeat", "2", "--output-format", "qa"]
OURS = [sys.executable, "-m", "kvtierd.cli", "dataset", "convert"]


def _run(command: list[str], source: Path, output: Path) -> tuple[float, float]:
    """Seconds of CPU and peak memory in MB."""
    output.unlink(missing_ok=True)
    measure = (
        "import resource, subprocess, sys\n"
        "subprocess.run(sys.argv[1:], check=True, stdout=subprocess.DEVNULL)\n"
        "use = resource.getrusage(resource.RUSAGE_CHILDREN)\n"
        "print(use.ru_utime + use.ru_stime, use.ru_maxrss / 1024)\n"
    )
    line = subprocess.run(
        [sys.executable, "-c", measure, *command, "--input", str(source), "--output", str(output), *ARGUMENTS],
        check=True, capture_output=True, text=True,
    ).stdout  # fmt: skip
    seconds, peak = map(float, line.split())
    return seconds, peak


def rows(script: str | None = None) -> list[Row]:
    """Measures; with a script also the ratio."""
    result = []
    with tempfile.TemporaryDirectory() as directory:
        source, small, output, expected = (Path(directory) / n for n in ("in", "small", "ours", "theirs"))
        write_sample(small, records=RECORDS, shortest=1024, longest=8000, seed=1)
        source.write_bytes(small.read_bytes() * 10)
        tenth = _run(OURS, small, output)[1]
        for max_length, at_least in MIN_SPEED_UPS.items():
            limit, ours, theirs = ["--max-length", str(max_length)], [], []
            for _ in range(ROUNDS):
                ours.append(_run([*OURS, *limit], source, output))
                if script:
                    theirs.append(_run([sys.executable, script, *limit], source, expected))
            seconds, peak = statistics.median(s for s, _ in ours), max(p for _, p in ours)
            name = f"dataset convert, {source.stat().st_size / 1e6:.0f} MB in, {output.stat().st_size / 1e6:.0f} MB out"
            result.append(
                Row(name, f"{seconds:.2f} s CPU, {peak:.0f} MB", "constant memory", peak < tenth * 1.2)
            )
            if script:
                if not filecmp.cmp(output, expected, shallow=False):
                    raise SystemExit("the two outputs differ")
                other = statistics.median(s for s, _ in theirs)
                measured = f"{other:.2f} s CPU: {other / seconds:.1f} x"
                result.append(
                    Row("  the published script", measured, f">= {at_least} x", other / seconds >= at_least)
                )
        write_sample(small, records=1, shortest=1024, longest=1024, seed=1)
        result.append(Row("start-up (one record)", f"{_run(OURS, small, output)[0]:.2f} s CPU"))
    return result


if __name__ == "__main__":
    report_and_exit(rows(sys.argv[1] if len(sys.argv) > 1 else None))
