"""Processor time of kvtierctl's quick verbs, beside that of the libraries they need."""

import time
from pathlib import Path

from bench.cpu import on_one_core, python_cpu_seconds
from bench.ratios import ratio_row
from bench.report import Row, report_and_exit
from tests.support.nodes import RealNode

ROOT = Path(__file__).parent.parent
PAIRS = 5
LIBRARIES = "import grpc, google.protobuf.empty_pb2, pydantic.fields, rich.console, typer"


def libraries_cpu_seconds() -> float:
    return python_cpu_seconds("-c", LIBRARIES)


def libraries_wall_seconds() -> float:
    """The reference for a time of waiting, which also grows when a hypervisor takes the processor away."""
    started = time.monotonic()
    libraries_cpu_seconds()
    return time.monotonic() - started


def _verb_row(verb: str, settings: Path, *arguments: str) -> Row:
    command = ["-m", "kvtierd.cli", "--settings", str(settings), *verb.split(), *arguments]
    pairs = [(python_cpu_seconds(*command), libraries_cpu_seconds()) for _ in range(PAIRS)]
    return ratio_row(f"kvtierctl {verb}, CPU", pairs, "libraries")


def rows() -> list[Row]:
    inventory = ROOT / "tests/fixtures/inventory/a2-2cards.json"
    with RealNode({"pool": {"dram": "256MiB"}}) as node, on_one_core():
        return [
            _verb_row("--help", node.settings),
            _verb_row("version", node.settings),
            _verb_row("status", node.settings),
            _verb_row("conf check", node.settings, str(node.settings)),
            _verb_row("plan", ROOT / "examples/single-host-a2.toml", "--json", "--inventory", str(inventory)),
        ]


if __name__ == "__main__":
    report_and_exit(rows())
