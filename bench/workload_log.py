"""``python -m bench.workload_log [MEGABYTES]``: processor time and memory of ``kvtierctl size --log`` on a long log."""

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from bench.report import Row, report_and_exit

MAX_SECONDS_PER_GB = 25
_INFO = "chat-1  | \x1b[0;36m({} pid={})\x1b[0;0m INFO 03-04 10:00:01 [x.py:1] {}\n"
_START = _INFO.format("Worker_TP0", 9, "Available KV cache memory: 4.00 GiB") + _INFO.format(
    "EngineCore", 5, "GPU KV cache size: 65,536 tokens"
)
_STATS = (
    "Engine 000: Avg prompt throughput: 12.3 tokens/s, Avg generation throughput: 4.5 tokens/s, Running: 1 reqs,"
    " Waiting: 3 reqs, GPU KV cache usage: 0.3%, Prefix cache hit rate: 41.2%"
)
_SERVING = (
    _STATS,
    '10.0.0.1:4242 - "POST /v1/completions HTTP/1.1" 200 OK',
    "Received request 1: prompt: '你好'",
)


def rows(megabytes: int = 1000) -> list[Row]:
    """A coloured compose log of statistics and requests, with a restart in each megabyte."""
    serving = "".join(_INFO.format("APIServer", 1, text) for text in _SERVING).encode()
    piece = _START.encode() + serving * (10**6 // len(serving))
    with tempfile.TemporaryDirectory() as directory, tempfile.TemporaryFile() as output:
        path = Path(directory) / "engine.log"
        with path.open("wb") as file:
            file.writelines(piece for _ in range(megabytes))
        command = [sys.executable, "-m", "kvtierd.cli", "size", "--log", str(path), "--cards", "1", "--json"]
        process = subprocess.Popen(command, stdout=output)
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
        output.seek(0)
        right = json.load(output).get("bytes_per_token") == 65_536
    seconds, limit = usage.ru_utime + usage.ru_stime, MAX_SECONDS_PER_GB * megabytes / 1000
    measured = f"{seconds:.1f} s CPU, {usage.ru_maxrss * 1024 / 1e6:.0f} MB"
    return [Row(f"size --log, {megabytes:,} MB", measured, f"<= {limit:g} s", right and seconds <= limit)]


if __name__ == "__main__":
    report_and_exit(rows(*map(int, sys.argv[1:2])))
