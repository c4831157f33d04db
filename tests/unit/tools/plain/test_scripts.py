"""kvtierctl plan --scripts for recorded hosts. Bash runs the scripts; a recorder stands for docker or the interpreter."""

import itertools
import json
import os
import re
import subprocess
import tomllib
from pathlib import Path

import pytest

from kvtierd.base.secrets.files import read_secret
from kvtierd.cli import main
from kvtierd.command_lines.docker import parse_mount, read_docker_line
from kvtierd.command_lines.imported import EngineCommand
from kvtierd.command_lines.options import flatten_options
from kvtierd.command_lines.pool_args import with_pool_args
from kvtierd.node.planning.inputs import plan_for, read_inventory
from kvtierd.plugins import load_plugins
from kvtierd.settings import load_settings
from kvtierd.tools.importing.differences import planned_env
from kvtierd.tools.importing.pool import parse_conf_values
from tests.support.nodes import from_toml, merge, to_toml
from tests.support.plan_lab import host

pytestmark = pytest.mark.slow

RECORDER = '#!/bin/bash\nprintf "%s\\0" "$@" END-OF-ARGUMENTS\nexec /usr/bin/env -0\n'
AWKWARD = "a b'c\"d $HOME `echo e` $(echo f); * \\ !g\nh 名"
ON_HOST = {"runner": None, "image": None}


def example(name, changes=None):
    return merge(from_toml(Path(f"examples/{name}.toml").read_text()), changes or {})


def single_host(**engine):
    return example("single-host-a2", {"engine": {"qwen3": engine}})


class ScriptLab:
    def __init__(self, root, capsys):
        self.root = root
        self.directory = root / "it's plain"
        self.inventory = root / "host.json"
        self.settings = root / "kvtierd.toml"
        self._capsys = capsys
        (root / "bin").mkdir()
        for name in ("docker", "python3", "vllm"):
            (root / "bin" / name).write_text(RECORDER)
            (root / "bin" / name).chmod(0o755)

    def kvtierctl(self, *words):
        with pytest.raises(SystemExit):
            main([*map(str, words), "--inventory", str(self.inventory), "--json"])
        return json.loads(self._capsys.readouterr().out)

    def try_write(self, settings, inventory="a2-8cards", *options):
        recorded = host(inventory)
        # An image gives the same answer when its interpreter is named by its path, as import does.
        by_path = [
            e.model_copy(update={"python": e.install.python}) for e in recorded.environments if e.install
        ]
        environments = (*recorded.environments, *by_path)
        self.inventory.write_text(
            recorded.model_copy(update={"environments": environments}).model_dump_json()
        )
        self.settings.write_text(
            to_toml(merge(settings, {"node": {"container_client": self.root / "bin/docker"}}))
        )
        return self.kvtierctl("plan", "--settings", self.settings, "--scripts", self.directory, *options)

    def write(self, *arguments):
        result = self.try_write(*arguments)
        assert "error" not in result, result
        return result

    def read(self, name):
        return (self.directory / name).read_text()

    def run(self, name):
        """Returns the arguments and variables with which a script calls the recorder."""
        return record([self.directory / f"{name}.sh"])

    def plan_engines(self, file):
        """Returns what defines each planned engine, whatever its name and the order of its options."""
        plugins = load_plugins()
        plan = plan_for(load_settings(file, {}), read_inventory(self.inventory), plugins)
        engines = []
        for unit in plan.units:
            if unit.kind == "engine":
                options = plugins.bounded[unit.plugin].import_command(EngineCommand(argv=unit.argv)).options
                container = read_docker_line(unit.argv)
                facts = {
                    "options": flatten_options(options),
                    "env": planned_env(unit),
                    "container": container and [container.image, sorted(container.options)],
                    "process": [unit.devices, unit.user, unit.resources.model_dump()],
                    "keys": [unit.kv_keys.weights, unit.kv_keys.options],
                }
                engines.append(
                    json.loads(re.sub(rf"(engine-|engines/){unit.name}", r"\1", json.dumps(facts)))
                )
        return engines


def record(argv, **env):
    printed = subprocess.run(
        argv, env={"PATH": os.defpath, **env}, capture_output=True, text=True, check=True
    )
    words = printed.stdout.split("\0")[:-1]
    end = words.index("END-OF-ARGUMENTS")
    return words[:end], dict(word.split("=", 1) for word in words[end + 1 :])


@pytest.fixture
def lab(tmp_path, capsys):
    return ScriptLab(tmp_path, capsys)


@pytest.mark.parametrize(
    ("name", "inventory", "scripts"),
    [
        ("single-host-a2", "a2-2cards", {"memory", "meta", "engine"}),
        ("sglang-a3", "a3-16dies", {"meta", "engine"}),
        ("a3-standalone", "a3-16dies", {"memory", "meta", "pool", "engine"}),
    ],
)
def test_the_scripts_name_nothing_of_kvtierd(lab, name, inventory, scripts):
    files = lab.write(example(name), inventory)["files"]
    assert {re.split("[-.]", file)[0] for file in files if file.endswith(".sh")} == scripts
    assert {"conf/mmc-meta.conf", "conf/mmc-local.conf"} <= set(files)
    for file in files:
        if file.endswith((".sh", ".conf")):
            # The API guard is a file of the directory.
            code = re.sub(r"(?m)^#.*|kvtierd_api_guard", "", lab.read(file))
            assert "kvtier" not in code.replace(str(lab.root), "")
        if file.endswith(".sh"):
            subprocess.run(["bash", "-n", lab.directory / file], check=True)
            assert f"./{file}" in lab.read("README.md")


def test_every_value_arrives_unchanged_on_the_host(lab):
    env = {"ODD": AWKWARD, "UID": "7"}
    lab.write(
        single_host(**ON_HOST, python=lab.root / "bin/python3", env=env, args={"chat-template": AWKWARD})
    )
    argv, variables = lab.run("engine-qwen3")
    assert ("--chat-template", AWKWARD) in itertools.pairwise(argv)
    assert variables.items() >= env.items()
    assert variables["ASCEND_OPP_PATH"].startswith("/usr/local/Ascend/")
    assert Path(variables["MMC_LOCAL_CONFIG_PATH"]).is_file()


def test_every_value_arrives_unchanged_in_a_container(lab):
    path = "/a b'c\"d`echo e`$(echo f)\\"
    lab.write(single_host(env={"ODD": AWKWARD, "PYTHONPATH": path}, args={"chat-template": AWKWARD}))
    docker_argv, docker_variables = lab.run("engine-qwen3")
    container = read_docker_line(["docker", *docker_argv])
    assert "ODD" in container.values("env")
    assert docker_variables["ODD"] == AWKWARD
    command = [lab.root / "bin/python3" if word.endswith("/python3") else word for word in container.command]
    argv, variables = record(command, PYTHONPATH="/of/the/image")
    assert ("--chat-template", AWKWARD) in itertools.pairwise(argv)
    patches = lab.directory / "engines/qwen3/patches"
    assert variables["PYTHONPATH"] == f"{patches}/api-guard:{patches}:{path}:/of/the/image"


@pytest.mark.parametrize("runner", ["host", "docker"])
def test_only_the_guard_brings_the_pool_and_it_can_report(lab, runner):
    lab.write(single_host(**{**ON_HOST, "python": lab.root / "bin/python3"} if runner == "host" else {}))
    work = lab.directory / "engines/qwen3"
    (work / "pool-guard.json").write_text("of the last run")
    argv, variables = lab.run("engine-qwen3")
    if runner == "docker":
        container = read_docker_line(["docker", *argv])
        variables = dict(entry.split("=", 1) for entry in container.values("env"))
        assert f"type=bind,source={work},target={work}" in container.values("mount")
    assert "--kv-transfer-config" not in argv
    option, value = json.loads(variables["KVTIERD_POOL_ARGS"])
    assert (option, json.loads(value)["kv_connector"]) == ("--kv-transfer-config", "AscendStoreConnector")
    assert f"{work}/patches" in " ".join((*argv, *variables.values()))
    assert (work / "patches/kvtierd_pool_guard/report.py").is_file()
    assert not (work / "pool-guard.json").exists()


@pytest.mark.parametrize("runner", ["host", "docker"])
def test_the_api_guard_comes_along_and_keys_stay_off_the_command_line(lab, runner):
    where = {**ON_HOST, "python": lab.root / "bin/python3"} if runner == "host" else {}
    lab.write(single_host(**where, args={"api-key": ["hush-one", "hush-two"], "hf-token": "hush-three"}))
    argv, variables = lab.run("engine-qwen3")
    assert ("--middleware", "kvtierd_api_guard.KeyCheck") in itertools.pairwise(argv)
    assert "hush" not in " ".join(argv) + lab.read("engine-qwen3.sh") + lab.read("README.md")
    assert (variables["VLLM_API_KEY"], variables["HF_TOKEN"]) == ("hush-one", "hush-three")
    guard = lab.directory / "engines/qwen3/patches/api-guard"
    assert (guard / "kvtierd_api_guard.py").is_file()
    assert read_secret(str(guard / "reset.key"))
    assert "reset.key" in lab.read("README.md")

    back = lab.root / "back.toml"
    lab.kvtierctl(
        "import", lab.directory / "engine-qwen3.sh", *lab.directory.glob("secrets/*"), "--output", back
    )
    (config,) = lab.root.glob("*.yaml")
    assert json.loads(config.read_text()) == {"api-key": ["hush-one", "hush-two"], "hf-token": "hush-three"}
    assert not re.search("hush|middleware|api-guard", back.read_text())


def test_without_patches_the_pool_is_on_the_command_line(lab):
    lab.write(merge(single_host(), {"node": {"patch_engines": False}}))
    assert "--kv-transfer-config" in lab.run("engine-qwen3")[0]
    assert not (lab.directory / "engines/qwen3/patches").exists()
    assert "no pool guard" in lab.read("README.md")


def test_a_variable_that_may_be_a_secret_is_not_on_dockers_command_line(lab):
    lab.write(single_host(env={"SITE_LICENCE": "hush-one"}, docker_args=["--env=DB_LOGIN=hush-two"]))
    script = lab.read("engine-qwen3.sh")
    assert "hush" not in script.partition("\nexec ")[2]
    _, variables = lab.run("engine-qwen3")
    assert (variables["SITE_LICENCE"], variables["DB_LOGIN"]) == ("hush-one", "hush-two")


@pytest.mark.parametrize("runner", ["host", "docker"])
def test_secrets_reach_the_engine_from_a_private_file(lab, runner):
    env = {"HF_TOKEN": "hush-one", "https_proxy": "http://me:hush-two@proxy.invalid", "COPY": "x hush-one"}
    where = {**ON_HOST, "python": lab.root / "bin/python3"} if runner == "host" else {}
    args = {"model-loader-extra-config": {"password": "hush-three"}}
    result = lab.write(single_host(**where, env=env, args=args))
    assert "hush" not in str(result)
    (private,) = (lab.directory / name for name in result["files"] if "hush" in lab.read(name))
    assert (private.parent.name, private.stat().st_mode & 0o777) == ("secrets", 0o600)
    argv, variables = lab.run("engine-qwen3")
    assert variables.items() >= env.items()
    assert [word for word in argv if "hush" in word] == ['{"password":"hush-three"}']
    lab.kvtierctl("import", lab.directory / "engine-qwen3.sh", private, "--output", lab.root / "back.toml")
    imported = "".join(file.read_text() for file in lab.root.rglob("*secrets.toml"))
    assert "hush-two" in imported
    assert "hush-three" in imported


@pytest.mark.parametrize("make", [Path.mkdir, Path.touch, lambda path: path.symlink_to("nowhere")])
def test_nothing_is_overwritten(lab, make):
    make(lab.directory)
    before = lab.directory.lstat().st_mtime_ns
    assert lab.try_write(single_host())["error"]["code"] == "scripts.exists"
    assert lab.directory.lstat().st_mtime_ns == before
    assert not (lab.root / "nowhere").exists()


@pytest.mark.parametrize(
    ("name", "engine", "code"),
    [
        ("a:b", {}, "scripts.path"),
        ("a\nb", {}, "scripts.path"),
        ("missing/plain", {}, "scripts.unwritable"),
        ("plain", {"devices": [0]}, "scripts.refused"),
        ("plain", {"env": {"HF_TOKEN": "<secret>"}}, "scripts.refused"),
    ],
)
def test_a_mistake_leaves_nothing(lab, name, engine, code):
    lab.directory = lab.root / name
    assert lab.try_write(single_host(**engine))["error"]["code"] == code
    assert not lab.directory.exists()


def two_engines(first_model, second_model, **args):
    settings = single_host(model=first_model, args={"served-model-name": "a"})
    second = {
        "model": second_model,
        "devices": [2, 3],
        "port": 8114,
        "args": {"served-model-name": "b", **args},
    }
    settings["engine"]["second"] = merge(settings["engine"]["qwen3"], second)
    return settings


@pytest.mark.parametrize(
    ("models", "args", "share_keys"),
    [
        (("/legal/final", "/legal/final"), {}, True),
        (("/legal/final", "/medical/final"), {}, False),
        (("/legal/final", "/legal/final"), {"dtype": "float16"}, False),
        (("/legal/", "/medical/"), {}, False),
    ],
)
def test_engines_with_other_kv_keep_other_keys(lab, models, args, share_keys):
    lab.write(two_engines(*models, **args))
    words = (*lab.run("engine-qwen3")[0], *lab.run("engine-second")[0])
    paths = [word.removeprefix("--model=") for word in words if word.startswith("--model=")]
    assert [Path(path).resolve() for path in paths] == list(map(Path, models))
    first, second = (path.rpartition("/")[2] for path in paths)
    assert (first == second) is share_keys


def test_sglang_s_tag_depends_on_the_model(lab):
    tags = []
    for number, model in enumerate(("/legal/final", "/medical/final", "/legal/final")):
        lab.directory = lab.root / str(number)
        lab.write(example("sglang-a3", {"engine": {"qwen3-sglang": {"model": model}}}), "a3-16dies")
        tags += re.findall(r'"extra_backend_tag": "(.+?)"', lab.read("engine-qwen3-sglang.sh"))
    assert tags[0] == tags[2] != tags[1]


def test_a_cluster_needs_consent_and_gets_one_metaservice(lab, monkeypatch):
    settings = example("cluster-gateway-a2")
    master, other, *_ = settings["cluster"]["peers"]
    assert (
        lab.try_write(settings, "a2-8cards", "--node", master["name"])["error"]["code"] == "scripts.insecure"
    )
    monkeypatch.setenv("KVTIERD_CLUSTER__INSECURE", "true")
    for peer in (master, other):
        lab.directory = lab.root / peer["name"]
        result = lab.write(settings, "a2-8cards", "--node", peer["name"])
        assert ("meta.sh" in result["files"]) is (peer is master)
        assert f"tcp://{master['address']}:5000" in lab.read("conf/mmc-local.conf")
        assert [text.partition(":")[0] for text in result["left_out"]] == ["[cluster]", "[gateway]"]


def test_what_has_no_plain_form_is_named(lab):
    engines = {"qwen3-sglang": {"l3_switch": True}, "other": {"plugin": "absent"}}
    pool = {"ssd": ["/dev/nvme9n1"], "placement": "standalone"}
    settings = example("sglang-a3", {"pool": pool, "meta": {"privileged": True}, "engine": engines})
    lab.write(settings, "a3-16dies")
    for name in ("[pool] ssd", "l3_switch", "'other' is left out"):
        assert name in lab.read("README.md")
    assert "nvme9n1" not in lab.read("pool-0.sh") + lab.read("conf/mmc-local-pool.conf")


def test_a_node_without_a_pool_gets_only_its_engines(lab):
    settings = example("single-host-a2", {"pool": None, "meta": None})
    files = lab.write(settings)["files"]
    assert [file for file in files if not file.startswith("engines/qwen3/")] == [
        "engine-qwen3.sh",
        "README.md",
    ]


@pytest.mark.parametrize(
    ("total", "free", "after"), [(0, 0, 133120), (100, 40, 133180), (200000, 150000, 200000)]
)
def test_only_missing_hugepages_are_added(lab, total, free, after):
    lab.write(single_host())
    (lab.root / "nr_hugepages").write_text(f"{total}\n")
    (lab.root / "free_hugepages").write_text(f"{free}\n")
    script = lab.read("memory.sh").replace("/sys/kernel/mm/hugepages/hugepages-2048kB", str(lab.root))
    assert "/sys/" not in script
    subprocess.run(["bash"], input=script, text=True, check=True)
    assert int((lab.root / "nr_hugepages").read_text()) == after


ROUND_TRIPS = {
    "vllm": (
        single_host(devices=[4, 6], env={"OWN": "a b"}, docker_args=["--cap-add=SYS_NICE"]),
        "a2-8cards",
    ),
    "vllm-host": (
        merge(single_host(**ON_HOST, user="nobody", cpus="0-3", nice=5), {"meta": None}),
        "a2-8cards",
    ),
    "linked": (two_engines("/legal/final", "/medical/final"), "a2-8cards"),
    "sglang": (
        example("sglang-a3", {"pool": {"placement": None}, "meta": {"privileged": True}}),
        "a3-16dies",
    ),
    "holders": (example("a3-standalone"), "a3-16dies"),
}


@pytest.mark.parametrize("case", ROUND_TRIPS)
def test_import_gives_the_same_engine_back(lab, case):
    settings, inventory = ROUND_TRIPS[case]
    lab.write(merge(settings, {"node": None}), inventory)  # import leaves the series to the host
    result = lab.kvtierctl("import", *sorted(lab.directory.glob("*.sh")))
    assert "error" not in result, result["error"]
    assert str(lab.directory) not in str(tomllib.loads(result["settings"]))
    (lab.root / "back.toml").write_text(result["settings"])
    assert lab.plan_engines(lab.root / "back.toml") == lab.plan_engines(lab.settings)


# The practice guide's single host.
GUIDE_DOCKER = [
    *"docker run -dit --name vllm-ascend-memcache --shm-size=500g --net=host -v /data/weights:/root/.cache".split(),
    *(f"--device=/dev/davinci{end}" for end in (*range(8), "_manager")),
    *(f"--device=/dev/{name}" for name in ("devmm_svm", "hisi_hdc")),
    *(
        f"--volume={path}:{path}"
        for path in ("/usr/local/dcmi", "/usr/local/bin/npu-smi", "/etc/ascend_install.info")
    ),
    *(
        f"--volume=/usr/local/Ascend/driver/{part}:/usr/local/Ascend/driver/{part}"
        for part in ("tools/hccn_tool", "lib64", "version.info")
    ),
    *"""
    -e LD_LIBRARY_PATH=memcache_hybrid/lib:memfabric_hybrid/lib -e VLLM_USE_V1=1 -e ASCEND_RT_VISIBLE_DEVICES=2,3
    -e MMC_LOCAL_CONFIG_PATH=/usr/local/memcache_hybrid/latest/config/mmc-local.conf -e ACL_OP_INIT_MODE=1
    -e PYTORCH_NPU_ALLOC_CONF=expandable_segments:True -e PYTHONHASHSEED=0 -e HCCL_BUFFSIZE=1024
    vllm-ascend:releases-v0.13.0-openeuler python -m vllm.entrypoints.openai.api_server
    --model=/root/.cache/DeepSeek-R1-Distill-Qwen-32B-w8a8 --served-model-name qwen3 --trust-remote-code --port 8113
    --async-scheduling --quantization ascend --distributed-executor-backend mp --tensor-parallel-size 2
    --max-model-len 32K --compilation_config {"cudagraph_mode":"FULL_DECODE_ONLY"} --gpu-memory-utilization 0.9
    --additional_config
    {"ascend_scheduler_config":{"enabled":false},"enable_shared_expert_dp":false,"chunked_prefill_for_mla":true}
    --kv-transfer-config
    {"kv_connector":"AscendStoreConnector","kv_role":"kv_both","kv_connector_extra_config":{"backend":"memcache","mooncake_rpc_port":"0"}}
    """.split(),
]
GUIDE_LOCAL_CONF = {
    "ock.mmc.meta_service_url": "tcp://127.0.0.1:5000",
    "ock.mmc.local_service.config_store_url": "tcp://127.0.0.1:6000",
    "ock.mmc.local_service.hcom_url": "tcp://127.0.0.1:7000",
    "ock.mmc.local_service.world_size": "8",
    "ock.mmc.local_service.protocol": "device_rdma",
    "ock.mmc.local_service.dram.size": "128GB",
}


def describe_docker_run(argv):
    """Returns everything in an engine's ``docker run``, under the names of the README's table."""
    line = read_docker_line(argv)
    facts = {"image": line.image}
    for name, value in line.options:
        if name == "env":
            facts.update([value.split("=", 1)])
        elif name in {"volume", "mount"}:
            source, target, *_ = parse_mount(value) if name == "mount" else value.split(":")
            facts[f"mount {target}"] = source
        elif name == "device":
            facts[f"device {value}"] = value
        else:
            facts["docker -dit" if name == "dit" else f"docker --{name}"] = value
    command = line.command
    if command[0] == "sh":
        facts.update(re.findall(r"export (\w+)=(.*)", command[2]))
        command = command[4:]
    command = with_pool_args(tuple(command), facts)
    options = load_plugins().bounded["vllm-ascend"].import_command(EngineCommand(argv=command)).options
    return facts | {"program": command[:3]} | {f"--{k}": v for k, v in flatten_options(options).items()}


@pytest.mark.parametrize("version", ["0.13.0", None])
def test_the_guide_s_single_host_differs_only_as_listed(lab, version):
    lab.write(single_host(version=version), "a2-2cards")
    tables = dict(part.split("\n", 1) for part in lab.read("README.md").split("\n### ")[1:])
    listed = {title: set(re.findall(r"(?m)^\| `(.+?)` ", table)) for title, table in tables.items()}

    def differing(guide, here):
        return {name for name in guide | here if guide.get(name) != here.get(name)}

    engine = describe_docker_run(["docker", *lab.run("engine-qwen3")[0]])
    assert differing(describe_docker_run(GUIDE_DOCKER), engine) == listed["engine-qwen3.sh"]
    assert (
        differing(GUIDE_LOCAL_CONF, parse_conf_values(lab.read("conf/mmc-local.conf")))
        == listed["conf/mmc-local.conf"]
    )
    meta_conf = parse_conf_values(lab.read("conf/mmc-meta.conf"))
    unlisted = {value for key, value in meta_conf.items() if key not in listed["conf/mmc-meta.conf"]}
    assert unlisted == {"tcp://127.0.0.1:5000", "tcp://127.0.0.1:6000"}
    meta = read_docker_line(["docker", *lab.run("meta")[0]])
    assert {entry.partition("=")[0] for entry in meta.values("env")} <= listed["meta.sh"]
    assert "TORCH_DEVICE_BACKEND_AUTOLOAD=0" in meta.values("env")
    assert "Memory" not in listed
    if version:  # the guide's own
        options = {name.partition(".")[0] for name in listed["engine-qwen3.sh"] if name.startswith("--")}
        assert options == {
            "--additional-config",
            "--allowed-media-domains",
            "--enable-prompt-tokens-details",
            "--host",
            "--middleware",
        }


@pytest.mark.parametrize(("prefix", "is_named"), [("/usr/lib/kvtierd", True), ("/opt/memcache", False)])
def test_a_script_that_needs_kvtierds_package_is_named(lab: ScriptLab, prefix: str, is_named: bool) -> None:
    meta = ON_HOST | {"python": f"{prefix}/bin/python", "version": "1.3.0"}
    lab.write(example("single-host-a2", {"meta": meta}))
    assert ("meta.sh runs the Python and MemCache of kvtierd's package" in lab.read("README.md")) == is_named


def test_no_other_user_can_read_a_value_that_may_be_a_secret(lab):
    settings = single_host(env={"ZZZ": "hush-one"}, args={"zzz": "hush-two"})
    result = lab.write(merge(settings, {"meta": {"conf": {"ock.mmc.kv_events.tenant_id": "hush-three"}}}))
    modes = {name: (lab.directory / name).stat().st_mode & 0o777 for name in result["files"]}
    assert {name: mode for name, mode in modes.items() if "hush" in lab.read(name)} == {
        "engine-qwen3.sh": 0o700,
        "conf/mmc-meta.conf": 0o600,
    }
    assert modes["conf/mmc-local.conf"] == 0o644
    assert "hush" not in str(result)
