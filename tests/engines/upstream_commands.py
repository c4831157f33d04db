"""Reads the commands with a KV pool out of upstream's manuals and end-to-end cases, and fills their placeholders in.

They are only ever read, never run: they write to the kernel's settings and remove files.
"""

import importlib.util
import re
import shlex
import shutil
import tempfile
import textwrap
from pathlib import Path
from typing import NamedTuple

import yaml
from packaging.version import Version

from tests.support.environments import CACHE, SGLANG, environment

VERSIONS_TOOL = Path(__file__).parents[2] / "plugins" / "engine-versions" / "versions.py"
POOL = re.compile(r"AscendStoreConnector|MooncakeConnectorStoreV1|npu_memcache")
CODE_BLOCK = re.compile(r"^[ \t]*```(\w*)[^\n]*\n(.*?)^[ \t]*```", re.DOTALL | re.MULTILINE)
SERVER = re.compile(r"vllm serve|vllm\.entrypoints|sglang\.launch_server")
ADDRESS = "192.0.2.10"
A3_DIES = 16
MODEL = "/data/weights/model"
# They are replaced in this order.
PLACEHOLDERS = {
    # A script demands these of its caller.
    r"(?m)^: \"\$\{(\w+):\?.*": r'export \1="<\1>"',
    r"<\w*(?i:ip)>|<\w+_ADDR>|\b\w+\.xx\.xx\.\w+(/\d)*|(?<=_ip=\")x+": ADDRESS,
    r"<\w*(?i:nic|nic_name|network_interface)>|(?<=(?i:nic_name)=\")x+": "eth0",
    r"<\w+_KV_PORT>": "30000",
    r"<\w+_(API|BASE)_PORT>": "8100",
    r"<\w+_PORT>": "12321",
    r"<\w+_PORT_RANGE>": "60000-60100",
    r"<\w+_(RANK|ENGINE_ID)>": "0",
    # import cannot know these from a file. A running engine has their results.
    r"`hostname -I[^`]*`": ADDRESS,
    r"\$\(python -c '[^']*'\)": "/opt/python/lib",
    r"(?s)\$\(\s*printf \\\s*'(\{.*?\})'\s*\\\s*\"\$\w+\"\s*\)": lambda match: fill_draft_config(match[1]),
    r"\$PWD/\$\(date [^)]*\)": "/var/log",
    r"\$\{LD_LIBRARY_PATH:\+[^}]*\}": "",
    r"/path/to": "/opt",
    r"\$\{?PYTHON_LIB_DIR\}?": "/opt/python/lib",
    r"<\w+>|\{INSTALL_PATH\}|(?<==\")x{4,}|\$\{model_path\}": MODEL,
}


class Command(NamedTuple):
    """A start script, and the arguments that upstream's launcher gives it."""

    name: str
    script: str
    arguments: str = ""


def fetch_source(version):
    """Returns the cached text files of vllm-ascend's source package."""
    directory = CACHE / "sources" / f"vllm-ascend-{version}"
    if not directory.exists():
        spec = importlib.util.spec_from_file_location("versions", VERSIONS_TOOL)
        versions = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(versions)
        directory.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=directory.parent) as scratch:
            tree = versions.source("vllm-ascend", Version(version), Path(scratch), (".md", ".yaml", ".py"))
            shutil.move(tree, directory)
    return directory


def find_files_with_a_pool(source):
    files = [*source.glob("docs/**/*.md"), *source.glob("tests/e2e/**/*.*")]
    return sorted(file for file in files if POOL.search(file.read_text()))


def sglang_manual():
    (manual,) = environment(SGLANG).glob(
        "lib/*/site-packages/sglang/srt/mem_cache/storage/npu_memcache/README.md"
    )
    return manual


def read_commands(file):
    """Yields the file's commands. One in Python is not read."""
    if file.suffix == ".md":
        yield from read_manual(file)
    elif file.suffix == ".yaml":
        yield from read_case(file)


def read_manual(file):
    for number, (_language, block) in enumerate(CODE_BLOCK.findall(file.read_text())):
        script = complete_command(textwrap.dedent(block).strip()) if POOL.search(block) else None
        if script is None:
            continue
        script = fill_placeholders(script)
        name = f"{file.name}:{number}"
        yield Command(name, script, next(iter(list_launcher_arguments(script)), ""))
        if 'ROLE="prefill"' in script:
            yield Command(f"{name}:decode", script.replace('ROLE="prefill"', 'ROLE="decode"'))


def fill_placeholders(script):
    for placeholder, value in PLACEHOLDERS.items():
        script = re.sub(placeholder, value, script)
    return script


def fill_draft_config(template):
    """Returns what printf makes of a draft's JSON, as it must stand within double quotes."""
    return template.replace("%s", MODEL).replace("'\"", "").replace("\"'", "").replace('"', r"\"")


def complete_command(block):
    """Returns a whole command for a block that may have only its options, or only the connector's JSON."""
    if SERVER.search(block):
        return block
    if block.startswith("--"):
        return f"vllm serve {MODEL} {block}"
    if block.startswith("{"):
        return f"vllm serve {MODEL} --kv-transfer-config {shlex.quote(block)}"
    return None


def read_launchers(source, model):
    """Yields each script that a launcher starts several times on an A3, from the model's pages, and its arguments."""
    for file in sorted(source.glob(f"docs/source/tutorials/models/{model}*.md")):
        for number, (_language, block) in enumerate(CODE_BLOCK.findall(file.read_text())):
            script = fill_placeholders(textwrap.dedent(block).strip())
            if SERVER.search(script) and len(starts := list_launcher_arguments(script)) > 1:
                yield f"{file.name}:{number}", script, starts


def list_launcher_arguments(script):
    """Returns devices, port, ranks, rank, address, RPC port, tensor size and stages for each rank of the first host."""
    if "$4" not in script:
        return []
    side = "prefill" if "kv_producer" in script else "decode"
    split = re.search(rf'"{side}":\s*\{{(.*?)\}}', script, re.DOTALL)
    sizes = {"dp": 2, "tp": 1, "pp": 1}
    sizes |= {
        name: int(size) for name, size in re.findall(r'"(\w\w)_size":\s*(\d+)', split[1] if split else "")
    }
    dies = sizes["tp"] * sizes["pp"]
    last = (
        f"1 {sizes['pp']}" if "$9" in script else sizes["pp"]
    )  # such a script has the prefill's context size first
    starts = []
    for rank in range(min(sizes["dp"], max(1, A3_DIES // dies))):
        devices = ",".join(map(str, range(rank * dies, (rank + 1) * dies)))
        starts.append(f"{devices} {8100 + rank} {sizes['dp']} {rank} {ADDRESS} 12321 {sizes['tp']} {last}")
    return starts


def read_case(file):
    case = yaml.safe_load(file.read_text())
    for test in case.get("test_cases", ()):
        yield Command(file.name, as_script(test["model"], test["envs"], test["server_cmd"], {}))
    for node, template in zip(case.get("config", ()), case.get("templates", ()), strict=True):
        values = {
            "VISIBLE_DEVICES": ",".join(map(str, range(node["tp_size"]))),
            "DP_SIZE": node["dp_size"],
            "DP_RANK": node["dp_rank_start"],
            "DP_ADDRESS": ADDRESS,
            "DP_RPC_PORT": node["dp_rpc_port"],
            "TP_SIZE": node["tp_size"],
        }
        script = as_script(case["model"], template["envs"], template["server_cmd_template"], values)
        yield Command(f"{file.name}:{node['node_index']}", script)


def as_script(model, env, words, values):
    values = {"PORT": 8100, "SERVER_PORT": 8100, **values}

    def fill(text):
        return re.sub(r"\$\{?(\w+)\}?", lambda match: str(values.get(match[1], match[0])), str(text))

    exports = [fill_placeholders(f'export {name}="{fill(value)}"') for name, value in env.items()]
    return "\n".join([*exports, shlex.join(["vllm", "serve", model, *map(fill, words)])])
