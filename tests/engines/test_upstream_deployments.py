"""Every command with a KV pool in upstream's manuals and end-to-end cases imports and plans. No engine is started."""

import asyncio
import json
import re
import shlex
from pathlib import Path
from unittest import mock

import pytest
from kvtierd_vllm.transfer import DECODE_HDK

from kvtierd.checks import CheckContext
from kvtierd.cli.import_engines import _find_and_convert_engines
from kvtierd.command_lines.engine import read_line
from kvtierd.errors import KvtierError
from kvtierd.host.view import HostView
from kvtierd.plan.inventory import Inventory
from kvtierd.plugins import load_plugins
from tests.engines import upstream_commands
from tests.engines.upstream_commands import ADDRESS, Command
from tests.support.imports import INVENTORIES
from tests.support.mentions import Mentions

A3_HOST = Inventory.model_validate_json((INVENTORIES / "a3-16dies.json").read_bytes())
pytestmark = [pytest.mark.real, pytest.mark.timeout(900)]

PLUGINS = Path(__file__).parents[2] / "plugins"
# Files that name a pool's connector and have no command with one.
PROSE = {
    "release_notes.md",
    "context_parallel.md",
    "E2E_TEST_CASE_GUIDE.md",
    "Design_Documents/layerwise_and_sparse_kv_cache_offloading.md",
    "Design_Documents/disaggregated_prefill.md",
    "Design_Documents/kvpp.md",
    "kv_cache_pool_troubleshooting.md",
    "additional_config.md",
}
NEWEST = "0.35.0rc1"  # only its manual is read: it builds its further cases in Python
# What the text around these scripts of that manual has the reader do: the lines before them, and their arguments.
PREPARED = {
    "DeepSeek-V4-Pro.md:40": ("", "8100"),
    "DeepSeek-V4-Pro.md:56": ("", "8100"),
    "GLM5.2.md:70": ("", f"0 8100 {ADDRESS} {ADDRESS}"),
    "GLM5.2.md:71": ("", f"0 8100 16 0 {ADDRESS} 12321 1"),
    "MiniMax-M3.1-Flash.md:55": ("KV_PORT=30000", ""),
    "MiniMax-M3.1-Flash.md:57": ("", "0"),
    "MiniMax-M3.1-Flash.md:58": ("", "0"),
    "Qwen3.8-Flash-Next.md:77": ("MEMCACHE_CONFIG_DIR=/etc/memcache", ""),
    "Qwen3.8-Flash-Next.md:78": ("MEMCACHE_CONFIG_DIR=/etc/memcache", ""),
}
# Those of its commands that import refuses, and its reason.
REFUSED = {
    "DeepSeek-V4-Flash.md:48": "started in a loop",
    "DeepSeek-V4-Flash.md:49": "started in a loop",
    "GLM5.2.md:47": "one connector beside the pool's",
}


def serve(model, options, role, **store):
    transfer = {"kv_connector": "AscendStoreConnector", "kv_role": role, "kv_connector_extra_config": store}
    return f"vllm serve {model} {options} --kv-transfer-config {shlex.quote(json.dumps(transfer))}"


# Cases that upstream builds in Python. These are their options, in the largest of their forms.
IN_PYTHON = {
    "test_qwen3_30b_acc.py": serve(
        "vllm-ascend/Qwen3-30B-A3B-W8A8",
        "--trust-remote-code --max-num-seqs 100 --max-model-len 37364 --max-num-batched-tokens 16384"
        " --tensor-parallel-size 4 --enable-expert-parallel --distributed_executor_backend mp --quantization ascend"
        """ --compilation-config '{"cudagraph_mode": "FULL_DECODE_ONLY"}' --gpu-memory-utilization 0.95"""
        """ --speculative-config '{"method": "eagle3", "model": "/data/draft", "num_speculative_tokens": 3}'""",
        "kv_both",
        register_buffer=True,
        use_layerwise=False,
        mooncake_rpc_port="0",
    ),
    "test_kvpp_pool.py": serve(
        "/data/weights/model",
        "--served-model-name kvpp --trust-remote-code --quantization ascend --tensor-parallel-size 8"
        " --enable-expert-parallel --async-scheduling --enforce-eager --max-model-len 1024 --max-num-batched-tokens 128"
        " --max-num-seqs 4 --block-size 128 --num-gpu-blocks-override 64 --gpu-memory-utilization 0.9"
        " --enable-prefix-caching --enable-chunked-prefill --seed 42 --generation-config vllm"
        """ --prefill-context-parallel-size 2 --additional-config '{"enable_kvpp": true}'""",
        "kv_producer",
        lookup_rpc_port="0",
        backend="memcache",
        use_layerwise=False,
        load_async=True,
    ),
}
# What may be changed or dropped of an option that upstream has written, and why.
CHANGED_OPTIONS = {
    "model": "a link whose name identifies the weights",
    "backend": "import moves an engine from another store to MemCache, unless it gets --keep-store",
    "kv_connector": "MooncakeConnectorStoreV1 is the earlier name of the pool's connector",
    "kv_role": "a store without a connector between prefill and decode both loads and saves",
    "lookup_rpc_port": "kvtierd numbers the engines of a host",
    "mooncake_rpc_port": "the earlier name of that option",
    "kv_port": "a MultiConnector does not read it; its connector keeps its own",
    "connectors.0.engine_id": "vLLM takes it only from the outermost connector, and hands it on",
    "connectors.0.kv_load_failure_policy": "vLLM reads it only in the outermost connector",
    "dram_size": "on A3 the pool's memory is in a holder",
}
# The notes that these commands get. Each was read beside upstream's source; another one needs that too.
REVIEWED_NOTES = {
    "engine.arguments": "knows no (register_buffer|tiered_pooling_mode);",
    "engine.keys-may-clash": "is only a name",
    "engine.kv-port": "",
    "engine.kv-split": "(tensor|data)-parallel-size is 1, but",  # a fragment has only the connector's option
    "engine.l2-unbounded": "",
    "engine.l3-at-run-time": "",
    "engine.large-blocks": "6,144 tokens",  # with context parallelism
    "engine.metaservice": "",
    "engine.nic-unknown": "",
    "memory.fabric": "",
    "port.moved": "",
}


def list_commands(package, version):
    if package == "sglang":
        return list(upstream_commands.read_commands(upstream_commands.sglang_manual()))
    commands = []
    for file in upstream_commands.find_files_with_a_pool(upstream_commands.fetch_source(version)):
        if version == NEWEST and file.suffix != ".md":
            continue
        found = list(upstream_commands.read_commands(file))
        if file.name in IN_PYTHON:
            found.append(Command(file.name, IN_PYTHON[file.name]))
        assert bool(found) != any(map(file.match, PROSE)), file
        commands += found
    return list(map(prepare, commands)) if version == NEWEST else commands


def prepare(command):
    before, arguments = PREPARED.get(command.name, ("", command.arguments))
    return Command(command.name, f"{before}\n{command.script}", arguments)


def write_inventory(path, driver, version):
    """An A3 whose engine answers as the recording does, since only an engine's own answer can refuse an option."""
    (install,) = A3_HOST.memcache
    answer = driver.profile(version).recorded.model_copy(update={"recorded": False, "place": install.python})
    install = install.model_copy(update={"packages": {driver.package: version}})
    ascend = A3_HOST.ascend.model_copy(update={"driver_version": DECODE_HDK})
    host = A3_HOST.model_copy(update={"memcache": (install,), "engines": (answer,), "ascend": ascend})
    path.write_text(host.model_dump_json())
    return path


def find_faults(result, driver, version):
    """Yields what is wrong with one import."""
    (engine,) = result.engines
    (unit,) = (unit for unit in result.plan.units if unit.kind == "engine")
    yield from (f"refused: {refusal.message}" for refusal in result.plan.refusals)
    if not unit.uses_pool:
        yield "it gets no pool"
    page = (PLUGINS / f"kvtierd-{driver.name.partition('-')[0]}" / "README.md").read_text()
    table = page.partition("## What kvtierd adds")[2].partition("\n## ")[0]
    for difference in result.differences[unit.name]:
        name = difference.name.rpartition(".")[2]
        is_of_the_driver = difference.kind == "option" or not re.match(r"ASCEND_|ATB_|TOOLCHAIN_|HOME", name)
        if difference.old is None and is_of_the_driver and not re.search(rf"`(--)?{name}\b", table):
            yield f"{name} is added, and is not in the plugin's table"
        may_change = any(f".{difference.name}".endswith(f".{option}") for option in CHANGED_OPTIONS)
        if difference.old is not None and difference.kind == "option" and not may_change:
            yield f"changed: {difference}"
    for note in result.plan.notes:
        if note.code not in REVIEWED_NOTES or not re.search(REVIEWED_NOTES[note.code], note.message):
            yield f"{note.code}: {note.message}"
        is_set_or_harmful = unit.hazards or '"load_async":true' in " ".join(unit.argv)
        if is_set_or_harmful and "load_async = true" in note.message:
            yield f"wrong advice: {note.message}"
    yield from asyncio.run(list_doctors_failures(engine.found, driver, version))


async def list_doctors_failures(found, driver, version):
    line = read_line(found.argv, "the command", "given", found.env)
    line.versions[driver.package] = version
    rules = [
        rule for name, rule in driver.command_rules.items() if name != "sglang-storage"
    ]  # that asks the host
    context = CheckContext(HostView(), inventory=mock.AsyncMock(return_value=A3_HOST))
    outcomes = [outcome for rule in rules async for outcome in rule([line], context)]
    return [f"doctor: {outcome.found}" for outcome in outcomes if outcome.severity == "fail"]


@pytest.mark.parametrize(
    ("package", "version", "count"),
    [
        ("vllm-ascend", "0.23.0.post1", 16),
        ("vllm-ascend", "0.30.0rc2", 39),
        ("vllm-ascend", NEWEST, 97),
        ("sglang", "1.0.1", 1),
    ],
)
def test_each_command_imports_and_plans(tmp_path, package, version, count):
    driver = load_plugins().drivers[package]
    inventory = write_inventory(tmp_path / "host.json", driver, version)
    commands = list_commands(package, version)
    script = tmp_path / "start.sh"
    refused = {}
    faults = []

    for command in commands:
        script.write_text(f"{command.script}\n")
        arguments = [command.arguments] if command.arguments else []
        try:
            result = _find_and_convert_engines(
                [script], arguments, tmp_path / "new.toml", inventory, keep_store=False, engines_only=False
            )
        except KvtierError as error:
            refused[command.name] = error.why
            continue
        faults += [f"{command.name}: {fault}" for fault in find_faults(result, driver, version)]

    assert faults == []
    assert refused == {name: Mentions(why) for name, why in REFUSED.items() if version == NEWEST}
    assert len(commands) == count


@pytest.mark.parametrize(("version", "count"), [("0.23.0.post1", 17), ("0.30.0rc2", 21)])
def test_the_ranks_of_each_launcher_for_deepseek_import_as_one_engine(tmp_path, version, count):
    inventory = write_inventory(tmp_path / "host.json", load_plugins().drivers["vllm-ascend"], version)
    launchers = list(upstream_commands.read_launchers(upstream_commands.fetch_source(version), "DeepSeek"))
    script = tmp_path / "run_dp_template.sh"
    faults = []

    for name, text, starts in launchers:
        script.write_text(f"{text}\n")
        result = _find_and_convert_engines(
            [script], starts, tmp_path / "new.toml", inventory, keep_store=False, engines_only=False
        )
        (unit,) = (unit for unit in result.plan.units if unit.kind == "engine")
        faults += [f"{name}: refused: {refusal.message}" for refusal in result.plan.refusals]
        if len(unit.metrics_urls) != len(starts):
            faults.append(f"{name}: {len(starts)} ranks have the servers {unit.metrics_urls}")

    assert faults == []
    assert len(launchers) == count
