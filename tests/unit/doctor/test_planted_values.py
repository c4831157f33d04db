"""Random values under random names are in no plan, error, difference or bundle, although the engine gets them."""

import asyncio
import json
import random
import string
import tarfile
from pathlib import Path
from unittest import mock

import pytest

from kvtierd.base.secrets.redact import redact
from kvtierd.cli import main
from kvtierd.doctor.bundle import write_bundle
from kvtierd.doctor.context import build_context
from kvtierd.node.planning.inputs import plan_for, read_inventory
from kvtierd.plugins import PluginSet, load_plugins
from kvtierd.settings import check_settings, load_settings
from kvtierd.settings.difference import could_restore_api_key, diff_settings
from kvtierd.settings.model import Settings
from kvtierd.settings.schema import model_of
from tests.support.nodes import from_toml, merge, to_toml

pytestmark = pytest.mark.slow

INVENTORY = Path("tests/fixtures/inventory/a2-8cards.json")
EXAMPLE = from_toml(Path("examples/single-host-a2.toml").read_text())
TUNING = {"HCCL_OP_EXPANSION_MODE": "AIV", "HCCL_SOCKET_IFNAME": "enp189s0f0"}
PS = "ps -eo pid,ppid,user,rss,etimes,stat,args --sort=-rss"
FORMS = ("{}", "/{}==", "a {} b", 'it\'s "{}" \\ 名', "http://me:p@{}@host", "https://host/{}", "one\n{}")


class Planter:
    """Draws names and values. Each value has a mark that is found however the value is quoted."""

    def __init__(self, seed):
        self._random = random.Random(seed)
        self.marks = []

    def name(self):
        return "z" + "".join(self._random.choices(string.ascii_lowercase, k=6)) + "q"

    def value(self, forms=FORMS):
        self.marks.append("Z" + "".join(self._random.choices(string.ascii_letters + string.digits, k=15)))
        return self._random.choice(forms).format(self.marks[-1])

    def found_in(self, text):
        return [mark for mark in self.marks if mark in text]


def planted_settings(plant, directory):
    options = directory / "options.yaml"
    options.write_text(json.dumps({plant.name(): plant.value(), "port": plant.value()}))
    engine = {
        "env": {plant.name().upper(): plant.value() for _ in range(3)} | TUNING,
        "args": {
            plant.name(): plant.value(),
            plant.name(): [plant.value(), plant.value()],
            "hf-overrides": {plant.name(): {plant.name(): plant.value()}},
            "model-loader-extra-config": json.dumps({plant.name(): plant.value()}),
            "config": str(options),
        },
        "docker_args": [
            *("-e", f"{plant.name().upper()}={plant.value(FORMS[:-1])}"),
            f"--{plant.name()}={plant.value(FORMS[:-1])}",
            *("--label", plant.value(FORMS[:1])),
        ],
        "api_key_file": plant.value(["/{}=="]),
    }
    meta = {
        "env": {plant.name().upper(): plant.value()},
        "conf": {f"ock.mmc.{plant.name()}": plant.value(FORMS[:2])},
    }
    paths = {name: str(directory / name) for name in ("state", "logs", "runtime")}
    return merge(EXAMPLE, {"engine": {"qwen3": engine}, "meta": meta, "paths": paths})


def write(directory, text):
    (directory / "kvtierd.toml").write_text(text)
    return directory / "kvtierd.toml"


def output_of(capsys, *words):
    with pytest.raises(SystemExit):
        main(list(map(str, words)))
    return "".join(capsys.readouterr())


def bundle_text(directory, log, processes=""):
    (directory / "logs").mkdir()
    (directory / "logs/e.log").write_text(log)
    (directory / "root/.commands").mkdir(parents=True)
    (directory / "root/.commands" / PS).write_text(processes)
    if (options := directory / "options.yaml").exists():
        on_host = directory / "root" / options.relative_to("/")
        on_host.parent.mkdir(parents=True)
        on_host.write_text(options.read_text())
    context = build_context(
        PluginSet({}, ()), root=directory / "root", settings_file=directory / "kvtierd.toml"
    )
    with mock.patch("kvtierd.doctor.bundle.http_request", side_effect=ConnectionRefusedError):
        bundle = asyncio.run(write_bundle(directory / "b.tar.gz", context, (), None))
    with tarfile.open(bundle.path) as archive:
        return "\n".join(archive.extractfile(member).read().decode() for member in archive)


@pytest.mark.parametrize("seed", range(2))
def test_valid_settings(seed, tmp_path, capsys):
    plant = Planter(seed)
    before = load_settings(write(tmp_path, to_toml(EXAMPLE)), {})
    tables = planted_settings(plant, tmp_path)
    file = write(tmp_path, to_toml(tables) + f"# {plant.value(FORMS[:1])}\n")
    settings = load_settings(file, {})
    plan = plan_for(settings, read_inventory(INVENTORY), load_plugins())
    (unit,) = (unit for unit in plan.units if unit.kind == "engine")
    log = f"{unit.argv}\n{json.dumps(unit.env)}\n{(tmp_path / 'options.yaml').read_text()}\n"
    assert len(plant.found_in(redact(log))) >= 8, "the control: names and known formats do not find them"

    in_bundle = bundle_text(
        tmp_path, log, f"7 1 root 0 0 S engine --{plant.name()} {plant.value(FORMS[:1])} --port 80\n"
    )
    shown = {
        "plan": output_of(capsys, "plan", "--settings", file, "--inventory", INVENTORY),
        "json": output_of(capsys, "plan", "--settings", file, "--inventory", INVENTORY, "--json"),
        "difference": str(diff_settings(before, settings)),
        "bundle": in_bundle,
    }
    for where, text in shown.items():
        assert plant.found_in(text) == [], where
        assert "enp189s0f0" in text or where == "plan"
    assert "--tensor-parallel-size" in shown["plan"]
    assert tables["engine"]["qwen3"]["model"] in shown["plan"]
    assert "--port 80\n" in in_bundle


def all_keys(model=Settings, table=""):
    for name, field in model.model_fields.items():
        if inner := model_of(field):
            yield from all_keys(inner, f"{table}.{name}".lstrip("."))
        else:
            yield table, name


def test_a_value_that_any_key_rejects(tmp_path):
    plant = Planter(0)
    rejected = 0
    for table, key in all_keys():
        header = f"[[{table}]]" if table in {"engine", "cluster.peers"} else f"[{table}]"
        required = {"name": "a", "plugin": "x"} if table == "engine" else {}
        value = plant.value(["{}+", "-{} "])
        for written in (value, [value], {"a": [value]}):
            entries = (required | {key: written}).items()
            lines = (f"{name} = {json.dumps(each, separators=(',', '='))}" for name, each in entries)
            problems = check_settings(write(tmp_path, "\n".join((header, *lines))), {})[1]
            rejected += bool(problems)
            errors = "".join(f"{problem.key} {problem.message}" for problem in problems)
            assert plant.found_in(errors) == [], (table, key, errors)
    assert rejected > 300


@pytest.mark.parametrize(
    "line",
    [
        'api_key_file = "{}"', 'key = "{}"', 'host = "{}"', 'l2 = "1{}"', "zzz = {}", "api_key_file = {}", "{}==",
        '{} = 1', "port = 8113, # {}", 'env.ZZZ = “{}”', 'env = ["{}"]', 'args = "--zzz {}"', '[{0}]\n[{0}]',
        'runner = "docker"\nimage = "i"\ndocker_args = ["--name={}"]',
        'runner = "docker"\nimage = "i"\ndocker_args = [\n"-e"，\n“ZZZ={}”，\n]',
        'args = {{ a = 1, {0} = 1, {0} = 2 }}',
    ],
)  # fmt: skip
def test_invalid_settings(line, tmp_path, capsys):
    plant = Planter(1)
    paths = "".join(f'{name} = "{tmp_path / name}"\n' for name in ("state", "logs", "runtime"))
    file = write(
        tmp_path, f'[paths]\n{paths}[[engine]]\nname = "chat"\nplugin = "x"\n{plant.value([line])}\n'
    )
    errors = output_of(capsys, "plan", "--settings", file, "--inventory", INVENTORY)
    assert f"{file}:" in errors
    assert plant.found_in(errors) == []
    assert plant.found_in(bundle_text(tmp_path, "")) == []


def test_a_hidden_value_is_not_taken_for_a_key_that_a_rollback_would_restore(tmp_path):
    def changed(name):
        old, new = (
            load_settings(
                write(tmp_path, to_toml(merge(EXAMPLE, {"engine": {"qwen3": {"env": {name: text}}}}))), {}
            )
            for text in ("first-value", "second-value")
        )
        return diff_settings(old, new)

    assert not could_restore_api_key(changed("ZZZ"), "500")
    assert could_restore_api_key(changed("HF_TOKEN"), "500")
