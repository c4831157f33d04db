"""An emulated node and its settings, for tests of applying plans."""

from pathlib import Path

import pytest

from kvtierd.node import apply as apply_module
from kvtierd.node.state import Node
from kvtierd.node.stores.adjustments import adjustments_file, read_adjustments
from kvtierd.plan.adjustments import Adjustments
from tests.support.node_lab import (
    node_from_file,
)


def write_settings(file: Path, *, high: int = 90, more: str = "") -> Path:
    paths = "".join(f'{n} = "{file.parent}/{n}"\n' for n in ("state", "runtime", "logs"))
    file.write_text(
        f'[node]\nseries = "emulated"\n[paths]\n{paths}[pool]\ndram = "64MiB"\nhost_reserve = "1MiB"\n'
        f"evict_high = {high}\nevict_low = 60\n{more}"
    )
    return file


def emulated_node(directory: Path, monkeypatch: pytest.MonkeyPatch) -> Node:
    monkeypatch.setattr(apply_module, "prepare_emulation", lambda _: None)
    return node_from_file(write_settings(directory / "s.toml"))


def meta_conf(node: Node) -> str:
    return Path(next(f.path for f in node.plan.files if f.path.endswith("mmc-meta.conf"))).read_text()


def on_disk(node: Node) -> Adjustments:
    return read_adjustments(adjustments_file(node.state_dir))


def lower(before: Adjustments) -> Adjustments:
    return before.model_copy(update={"evict_high": 71, "evict_low": 51})
