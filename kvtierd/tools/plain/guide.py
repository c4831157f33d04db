"""Lists how the scripts differ from the single host of MemCache's practice guide for vLLM Ascend 0.13."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from kvtierd.base.secrets.redact import Redactor
from kvtierd.command_lines.imported import EngineCommand
from kvtierd.command_lines.options import flatten_options
from kvtierd.command_lines.pool_args import with_pool_args
from kvtierd.drivers import BoundedDriver
from kvtierd.errors import PluginError
from kvtierd.mmc_conf.parse import parse_conf
from kvtierd.tools.plain.commands import PlainCommand, PlainContainer, PlainNode, group_by_option

GUIDE_PLUGIN: Final = "vllm-ascend"
_MAX_CELL_CHARS: Final = 100
_PROGRAM: Final = "python -m vllm.entrypoints.openai.api_server"
_OPTIONS: Final = {
    "--model": "/root/.cache/DeepSeek-R1-Distill-Qwen-32B-w8a8",
    "--served-model-name": "qwen3",
    "--trust-remote-code": "",
    "--async-scheduling": "",
    "--quantization": "ascend",
    "--distributed-executor-backend": "mp",
    "--tensor-parallel-size": "2",
    "--port": "8113",
    "--max-model-len": "32K",
    "--compilation-config.cudagraph_mode": "FULL_DECODE_ONLY",
    "--additional-config.ascend_scheduler_config.enabled": "false",
    "--additional-config.enable_shared_expert_dp": "false",
    "--additional-config.chunked_prefill_for_mla": "true",
    "--gpu-memory-utilization": "0.9",
    "--kv-transfer-config.kv_connector": "AscendStoreConnector",
    "--kv-transfer-config.kv_role": "kv_both",
    "--kv-transfer-config.kv_connector_extra_config.backend": "memcache",
    "--kv-transfer-config.kv_connector_extra_config.mooncake_rpc_port": "0",
}
_CONF_DIRECTORY: Final = "/usr/local/memcache_hybrid/latest/config"
_ENGINE_VARIABLES: Final = {
    "LD_LIBRARY_PATH": ".../memcache_hybrid/lib:.../memfabric_hybrid/lib",
    "MMC_LOCAL_CONFIG_PATH": f"{_CONF_DIRECTORY}/mmc-local.conf",
    "VLLM_USE_V1": "1",
    "ASCEND_RT_VISIBLE_DEVICES": "2,3",
    "ACL_OP_INIT_MODE": "1",
    "PYTORCH_NPU_ALLOC_CONF": "expandable_segments:True",
    "PYTHONHASHSEED": "0",
    "HCCL_BUFFSIZE": "1024",
}
_META_VARIABLES: Final = {
    "LD_LIBRARY_PATH": ".../memfabric_hybrid/lib",
    "MMC_META_CONFIG_PATH": f"{_CONF_DIRECTORY}/mmc-meta.conf",
}
_DEVICES: Final = (*(f"davinci{number}" for number in range(8)), "davinci_manager", "devmm_svm", "hisi_hdc")
_DRIVER_PATHS: Final = (
    "/usr/local/dcmi",
    "/usr/local/Ascend/driver/tools/hccn_tool",
    "/usr/local/bin/npu-smi",
    "/usr/local/Ascend/driver/lib64",
    "/usr/local/Ascend/driver/version.info",
    "/etc/ascend_install.info",
)
_CONTAINER: Final = {
    "image": "vllm-ascend:releases-v0.13.0-openeuler",
    "docker -dit": "",
    "docker --name": "vllm-ascend-memcache",
    "docker --shm-size": "500g",
    "docker --net": "host",
    **{f"device /dev/{name}": "" for name in _DEVICES},
    **{f"mount {path}": "" for path in _DRIVER_PATHS},
    "mount /root/.cache": "/data/weights",
}
_CONF_FILES: Final[Mapping[str, Mapping[str, str]]] = {
    "mmc-meta.conf": {
        "ock.mmc.meta_service_url": "tcp://127.0.0.1:5000",
        "ock.mmc.meta_service.config_store_url": "tcp://127.0.0.1:6000",
    },
    "mmc-local.conf": {
        "ock.mmc.meta_service_url": "tcp://127.0.0.1:5000",
        "ock.mmc.local_service.config_store_url": "tcp://127.0.0.1:6000",
        "ock.mmc.local_service.hcom_url": "tcp://127.0.0.1:7000",
        "ock.mmc.local_service.world_size": "8",
        "ock.mmc.local_service.protocol": "device_rdma",
        "ock.mmc.local_service.dram.size": "128GB",
    },
}
_HUGEPAGES: Final = 133120
_INTRODUCTION: Final = """\
## Differences from the guide

The guide is MemCache's practice guide for vLLM Ascend 0.13, with its example of a single host.

- The guide types all commands into one container. Here each script has its own container, or runs on the host.
  The driver's files are mounted read-only, and the MetaService's container gets neither them nor a card.
- The guide sources CANN's `set_env.sh`. The scripts have the variables from it that an image does not set itself.
- The guide has no pool holders, starts the MetaService from a file, and sends the engine's output to a file.
- The guide edits MemCache's sample files. A key that is missing from the files here has MemCache's default.
- The guide has no pool guard. Where a script has one, the tables list the option that the guard adds.
- The guide sets the number of hugepages. Here only those that are missing are added.

The tables have all other differences. They come from your settings, the installed versions and kvtierd's defaults.
A dash means "left at its default", and `--option.key` is a key in that option's JSON.
"""


def compare_with_guide(
    commands: Sequence[PlainCommand], node: PlainNode, driver: BoundedDriver, redactor: Redactor
) -> Iterator[str]:
    """Yields the lines of the README's section on the differences."""
    yield _INTRODUCTION
    pages = node.plan.hugepages.pages
    yield from _format_differences_table("Memory", {"hugepages": str(_HUGEPAGES)}, {"hugepages": str(pages)})
    contents = {file.path: file.content for file in node.plan.files}
    for name, guide_keys in _CONF_FILES.items():
        entries = parse_conf(contents[f"{node.directory}/conf/{name}"].encode()).entries
        keys = {entry.key: entry.value for entry in entries}
        yield from _format_differences_table(f"conf/{name}", guide_keys, redactor(keys))
    for command in commands:
        if command.unit.kind == "meta":
            yield from _format_differences_table("meta.sh", _META_VARIABLES, redactor(command.env))
        elif command.unit.plugin == GUIDE_PLUGIN:
            yield from _format_engine_differences(command, driver, redactor)


def _format_engine_differences(
    command: PlainCommand, driver: BoundedDriver, redactor: Redactor
) -> Iterator[str]:
    """Yields a table of the engine's differences from the guide; a sentence if ``driver`` cannot parse the command."""
    argv = redactor(list(with_pool_args(tuple(command.argv), command.env)))
    try:
        imported = driver.import_command(EngineCommand(argv=tuple(argv), keep_store=True))
    except ValueError, PluginError:
        imported = None
    if imported is None:
        yield f"{command.name}.sh is not compared, since its options cannot be read back.\n"
        return
    options = {f"--{name}": value for name, value in flatten_options(imported.options).items()}
    program = " ".join(argv[:3] if argv[1] == "-m" else argv[:2])
    guide = {"program": _PROGRAM} | _OPTIONS | _ENGINE_VARIABLES
    here = {"program": program} | options | redactor(command.env)
    if command.container is not None:
        guide |= _CONTAINER
        here |= _describe_container(command.container, redactor)
    yield from _format_differences_table(f"{command.name}.sh", guide, here)


def _describe_container(container: PlainContainer, redactor: Redactor) -> dict[str, str]:
    """Returns the container's image, devices, mounts and other options, redacted, by the name of their table row."""
    facts = {"image": container.image}
    for group in group_by_option(redactor(container.options)):
        option, _, value = "=".join(group).partition("=")
        if option == "--device":
            facts[f"device {value}"] = ""
        elif option == "-v" and ":" in value:
            source, target, *_ = value.split(":")
            facts[f"mount {target}"] = "" if source == target else source
        else:
            name = f"docker {option}"
            facts[name] = f"{facts.get(name, '')} {value}".strip()
    return facts


def _format_differences_table(title: str, guide: Mapping[str, str], here: Mapping[str, str]) -> Iterator[str]:
    names = sorted(name for name in {*guide, *here} if guide.get(name) != here.get(name))
    if not names:
        return
    yield f"### {title}\n\n| | guide | here |\n|---|---|---|"
    for name in names:
        yield f"| `{name}` | {_format_cell(guide.get(name))} | {_format_cell(here.get(name))} |"
    yield ""


def _format_cell(value: str | None) -> str:
    """Returns the value in backticks; "-" for ``None``, "yes" for "", and "see the file" if it fits no cell."""
    if value is None:
        return "-"
    fits_cell = len(value) <= _MAX_CELL_CHARS and value.isprintable() and set(value).isdisjoint("|`")
    if not fits_cell:
        return "see the file"
    return f"`{value}`" if value else "yes"
