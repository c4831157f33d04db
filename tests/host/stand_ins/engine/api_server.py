"""Stands in for vLLM Ascend: takes the options that were recorded of the real one, and runs the reference engine.

STAND_IN_IMPORT_SECONDS makes it as slow as the real one before it handles signals.
"""

import argparse
import contextlib
import importlib.metadata
import importlib.util
import itertools
import json
import os
import runpy
import sys
import time
from pathlib import Path

import torch_npu

GUARD = "kvtierd_pool_guard"


def parse(*, with_verb):
    parser = serve = argparse.ArgumentParser(prog="vllm")
    if with_verb:
        serve = parser.add_subparsers(required=True).add_parser("serve")
        serve.add_argument("model_tag", nargs="?")
    serve.add_argument("--only-in-this-image")
    for option in json.loads(Path(__file__).with_name("profile.json").read_text())["options"]:
        if "accepts" in option:
            serve.add_argument(*option["names"], nargs=option.get("count"), choices=option.get("choices"))
        elif "--help" not in option["names"]:
            serve.add_argument(*option["names"], action="store_true")
    return parser.parse_args()


def load_pool_guard():
    """Does what the guard does at the start, if its entry point and its files are on PYTHONPATH."""
    names = {point.name for point in importlib.metadata.entry_points(group="vllm.general_plugins")}
    guard = importlib.util.find_spec(GUARD) if GUARD in names else None
    if guard is None or guard.origin is None or "KVTIERD_POOL_ARGS" not in os.environ:
        return
    report = {"in_effect": True, "failed_loads": 0, "late_saves": 0, "pool_lost": {}}
    with contextlib.suppress(OSError):  # a guard that cannot report gives no pool
        (Path(guard.origin).parents[2] / "pool-guard.json").write_text(json.dumps(report))
        sys.argv += json.loads(os.environ["KVTIERD_POOL_ARGS"])


def find_middleware():
    """Ends the start as the real one does if a middleware's module is not on PYTHONPATH."""
    for option, name in itertools.pairwise(sys.argv):
        if option == "--middleware" and importlib.util.find_spec(name.rpartition(".")[0]) is None:
            raise ModuleNotFoundError(f"No module named {name!r}")


def leave_traces():
    """Where the real one writes: the compiler into the working directory, vLLM and CANN into the home."""
    for directory in (Path("kernel_meta"), Path.home() / ".cache/vllm", Path.home() / "ascend/log"):
        directory.mkdir(parents=True, exist_ok=True)
        with (directory / "starts.log").open("a") as starts:
            starts.write("started\n")


def main(*, with_verb=True):
    load_pool_guard()
    given = parse(with_verb=with_verb)
    find_middleware()
    time.sleep(float(os.environ.get("STAND_IN_IMPORT_SECONDS", "0")))
    model = getattr(given, "model_tag", None) or given.model
    if model.startswith("/") and not Path(model, "config.json").exists():
        raise OSError(f"Can't load the configuration of '{model}'")
    torch_npu.set_device()
    leave_traces()
    sys.path.append("/opt/refengine")
    sys.argv[1:] = [
        "--host", given.host, "--port", given.port, "--preset", "tiny",
        "--served-model-name", (given.served_model_name or [model])[0],
        "--max-model-len", given.max_model_len or "4096", "--drain", f"{given.shutdown_timeout or 0}s",
        "--l3", "on" if given.kv_transfer_config else "off",
    ]  # fmt: skip
    runpy.run_module("kvtierd_refengine.server", run_name="__main__")


if __name__ == "__main__":
    main(with_verb=False)
