"""import lends nobody root. Each test has a control in which root's own input does what a user's must not."""

import asyncio
import contextlib
import json
import os
import pwd
import shutil
import stat
import subprocess
import tempfile
import tomllib
from pathlib import Path

import pytest

from kvtierd.cli import common, main
from kvtierd.command_lines.docker import DockerLine
from kvtierd.doctor.processes import Process
from kvtierd.errors import KvtierError
from kvtierd.host.mounted_paths import inspect_path
from kvtierd.host.view import HostView
from kvtierd.node.planning.inputs import read_inventory
from kvtierd.node.planning.model_files import with_model_facts
from kvtierd.settings import Settings, load_settings
from kvtierd.settings.runtime_dir import record_validated
from kvtierd.tools.importing.engine import read_engine_file
from kvtierd.tools.importing.found_engine import FoundEngine, read_referenced_file
from kvtierd.tools.importing.processes import (
    _read_engine_process,
    _with_process_user,
    find_running_engines,
    read_running_meta_conf,
)
from kvtierd.tools.importing.rights import check_safe_to_probe, sanitize_for_inventory
from tests.support.interpreters import MEMCACHE_PYTHON
from tests.unit.tools.importing.second_user import acting_as

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(os.geteuid() != 0, reason="only root can act for a second user"),
]

INVENTORIES = Path(__file__).parents[3] / "fixtures/inventory"
RECORDED = ("--inventory", INVENTORIES / "a2-8cards.json")
NOBODY = pwd.getpwnam("nobody")
ROOT = pwd.getpwnam("root")
SYSTEM_PYTHON = "/usr/bin/python3"
DOCKER = "docker run --net=host --device /dev/davinci0"
SGLANG = (
    "sglang serve --model-path /m --enable-hierarchical-cache --hicache-storage-backend npu_memcache"
    " --hicache-storage-backend-extra-config"
)
STORE = {"kv_connector": "AscendStoreConnector", "kv_connector_extra_config": {"backend": "memcache"}}
# Kind -> the named file, its text, and the input that names it. The value 4711 must reach the settings.
NAMED_FILES = {
    "@FILE": ("extra.json", '{"number": 4711}', f"{SGLANG} @FILE"),
    "config": ("engine.yaml", "port: 4711", "vllm serve /m --config FILE"),
    "env-file": ("variables", "NUMBER=4711", f"{DOCKER} --env-file FILE engine:1 vllm serve /m"),
    ".env": (".env", "TAG=4711", "services:\n  a:\n    image: engine:$TAG\n    command: vllm serve /m"),
    "script": ("inner.sh", "vllm serve /m --port 4711", "[Service]\nExecStart=/bin/bash FILE"),
    "unit": ("variables", "NUMBER=4711", "[Service]\nEnvironmentFile=FILE\nExecStart=/bin/vllm serve /m"),
    "MemCache": (
        "local.conf",
        "ock.mmc.meta_service_url = tcp://127.0.0.1:4711",
        f"MMC_LOCAL_CONFIG_PATH=FILE vllm serve /m --kv-transfer-config '{json.dumps(STORE)}'",
    ),
}


@pytest.fixture
def place():
    """A directory that every user can reach; pytest's own is closed."""
    umask = os.umask(0o022)
    with tempfile.TemporaryDirectory(prefix="kvtierd-test-rights-") as name:
        Path(name).chmod(0o755)
        yield Path(name)
    os.umask(umask)


@pytest.fixture
def kvtierctl(capsys):
    def run(*words):
        with pytest.raises(SystemExit):
            main([*map(str, words), "--json"])
        return json.loads(capsys.readouterr().out)

    return run


def write(path, text, owner=ROOT, mode=0o644):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"{text}\n")
    os.chown(path, owner.pw_uid, owner.pw_gid)
    path.chmod(mode)
    return path


def tables_of(result):
    assert "settings" in result, result
    return tomllib.loads(result["settings"])


@contextlib.contextmanager
def process_of(user, shell="/bin/sh", env=None):
    """A real process that is given out as a vLLM."""
    ids = {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": []}
    argv = [shell, "-c", "echo started; read line"]
    with subprocess.Popen(
        argv, cwd="/", env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, **ids
    ) as child:
        child.stdout.readline()
        yield Process(child.pid, os.getpid(), "vllm", ("vllm", "serve", "/m"), env or {})


def engines_of(process, user):
    with acting_as(user.pw_uid, user.pw_gid):
        return find_running_engines(
            {process.pid: process}, lambda argv: "vllm" in argv, HostView(), frozenset()
        )[0]


@pytest.mark.skipif(not Path(SYSTEM_PYTHON).exists(), reason="needs an interpreter that every user can run")
@pytest.mark.parametrize(
    ("script_owner", "code_owner", "uids"),
    [(ROOT, ROOT, {0}), (NOBODY, NOBODY, {NOBODY.pw_uid}), (ROOT, NOBODY, set())],
    ids=["control", "a user's script", "a user's directory in root's script"],
)
def test_as_whom_the_code_of_a_search_path_runs(
    place, kvtierctl, monkeypatch, script_owner, code_owner, uids
):
    monkeypatch.setenv("XDG_CACHE_HOME", str(place / "cache"))
    subprocess.run([SYSTEM_PYTHON, "-m", "venv", "--without-pip", place / "env"], check=True)
    (packages,) = place.glob("env/lib/python3*/site-packages")
    write(packages / "vllm_ascend-0.23.0.dist-info/METADATA", "Name: vllm-ascend\nVersion: 0.23.0")
    record = write(place / "uids", "", mode=0o666)
    code = f"import os\nwith open('{record}', 'a') as file: print(os.geteuid(), file=file)"
    write(place / "code/sitecustomize.py", code, code_owner)
    os.chown(place / "code", code_owner.pw_uid, -1)
    script = f"source {place}/env/bin/activate\nexport PYTHONPATH={place}/code\nvllm serve /m"

    (engine,) = tables_of(kvtierctl("import", write(place / "serve.sh", script, script_owner)))["engine"]

    assert set(map(int, record.read_text().split())) == uids
    assert engine["env"] == {"PYTHONPATH": f"{place}/code"}


@pytest.mark.parametrize("kind", NAMED_FILES)
def test_a_private_file_is_read_only_for_root_and_gives_private_settings(place, kvtierctl, kind):
    name, text, start = NAMED_FILES[kind]
    start = start.replace("FILE", str(place / name))

    def mode_of_settings_with_the_value(owner, mode):
        write(place / name, text, mode=mode)
        output = place / f"{owner.pw_name}-{mode:o}/imported.toml"
        result = kvtierctl("import", write(place / "start", start, owner), *RECORDED, "--output", output)
        has_value = "4711" in result.get("settings", "").replace(str(place), "")
        return stat.S_IMODE(output.stat().st_mode) if has_value else None

    assert mode_of_settings_with_the_value(NOBODY, 0o644) == 0o640
    assert mode_of_settings_with_the_value(ROOT, 0o640) == 0o600
    assert mode_of_settings_with_the_value(NOBODY, 0o640) is None


def link_of(user, place, target):
    link = place / f"home-{user.pw_name}/serve.sh"
    link.parent.mkdir()
    link.symlink_to(target)
    os.chown(link.parent, user.pw_uid, user.pw_gid)
    os.lchown(link, user.pw_uid, user.pw_gid)
    return link


@pytest.mark.parametrize("target", ["../closed/work/serve.sh", "/proc/self/cwd/serve.sh"])
@pytest.mark.parametrize("script_owner", [ROOT, pwd.getpwnam("daemon")], ids=["root's", "a third user's"])
def test_a_users_link_gives_that_user_no_secret(place, kvtierctl, monkeypatch, target, script_owner):
    script = write(place / "closed/work/serve.sh", "vllm serve /m --api-key key-4711", script_owner)
    (place / "closed").chmod(0o700)
    monkeypatch.chdir(script.parent)

    refusal = kvtierctl(
        "import", link_of(NOBODY, place, target), *RECORDED, "--output", place / "user/a.toml"
    )
    kvtierctl("import", link_of(ROOT, place, target), *RECORDED, "--output", place / "control/a.toml")

    assert refusal["error"]["code"] == "import.rights"
    assert not (place / "user").exists()
    assert any("key-4711" in file.read_text() for file in (place / "control").rglob("*") if file.is_file())


def test_a_users_link_to_a_public_script_is_imported(place, kvtierctl):
    script = write(place / "serve.sh", "\ufeff# 启动\r\nvllm serve /m --port 4711\r")
    (engine,) = tables_of(kvtierctl("import", link_of(NOBODY, place, script), *RECORDED))["engine"]
    assert (engine["user"], engine["port"]) == ("nobody", 4711)


def test_the_wrong_encoding_behind_a_users_link_is_named(place, kvtierctl):
    script = place / "serve.sh"
    script.write_bytes("# 启动脚本\nvllm serve /m\n".encode("gbk"))
    assert kvtierctl("import", link_of(NOBODY, place, script), *RECORDED)["error"]["code"] == "file.encoding"


def test_a_script_in_a_closed_directory_gives_private_settings(place, kvtierctl):
    script = write(place / "home/serve.sh", "vllm serve /m")
    kvtierctl("import", script, *RECORDED, "--output", place / "open.toml")
    script.parent.chmod(0o700)
    kvtierctl("import", script, *RECORDED, "--output", place / "closed.toml")
    modes = {file.stem: stat.S_IMODE(file.stat().st_mode) for file in place.glob("*.toml")}
    assert modes == {"open": 0o640, "closed": 0o600}


@pytest.mark.parametrize(
    "start",
    [
        "sudo vllm serve /m",
        "sudo -u root vllm serve /m",
        f"sudo {DOCKER} engine:1 vllm serve /m",
        "[Service]\nUser=root\nExecStart=/bin/vllm serve /m",
    ],
)
def test_a_users_file_does_not_give_units_of_root(place, kvtierctl, start):
    for owner, user in ((ROOT, None), (NOBODY, "nobody")):
        result = kvtierctl("import", write(place / "start", start, owner), *RECORDED)
        tables = tables_of(result)
        assert (tables["engine"][0].get("user"), tables.get("meta", {}).get("user")) == (user, user)
        assert ("not as root" in str(result["engines"][0]["remarks"])) == bool(user)


@pytest.mark.parametrize("command", ["vllm serve /m", "docker exec e vllm serve /m"])
def test_a_users_container_does_not_become_roots_by_roots_script(place, kvtierctl, command):
    script = write(place / "serve.sh", command)
    for owner, user in ((ROOT, None), (NOBODY, "nobody")):
        container = write(place / "docker.sh", f"{DOCKER} -dit --name e engine:1 bash", owner)
        assert tables_of(kvtierctl("import", container, script, *RECORDED))["engine"][0].get("user") == user


def test_only_the_endpoint_stays_roots_and_it_runs_nothing_of_the_users(place, kvtierctl):
    script = write(place / "serve.sh", f"source {place}/env/bin/activate\nvllm serve /m", NOBODY)
    settings = kvtierctl("import", script, *RECORDED)["settings"]
    file = write(place / "kvtierd.toml", settings.replace("[pool]", '[pool]\nplacement = "standalone"'))
    units = kvtierctl("plan", "-s", file, *RECORDED)["units"]
    assert {unit["kind"]: (unit["user"], str(place) in str(unit)) for unit in units} == {
        "endpoint": (None, False),
        "meta": ("nobody", True),
        "pool": ("nobody", True),
        "engine": ("nobody", True),
    }


@pytest.mark.parametrize("second", ["root", "daemon"])
def test_no_engine_inherits_the_interpreter_of_another_user(place, kvtierctl, second):
    first = write(place / "a.sh", f"source {place}/env/bin/activate\nvllm serve /a", NOBODY)
    other = write(place / "b.sh", "vllm serve /b --port 8001", pwd.getpwnam(second))
    assert tables_of(kvtierctl("import", first, *RECORDED))["meta"]["python"] == f"{place}/env/bin/python3"
    result = kvtierctl("import", first, other, *RECORDED)
    assert tables_of(result)["meta"]["python"] == MEMCACHE_PYTHON
    assert f"different users (nobody and {second})" in str(result["remarks"])


def test_no_engine_inherits_another_users_interpreter_without_a_pool(place, kvtierctl):
    serve = "sglang serve --disable-radix-cache --model-path"
    first = write(place / "a.sh", f"source {place}/env/bin/activate\n{serve} /a", NOBODY)
    other = write(place / "b.sh", f"ASCEND_RT_VISIBLE_DEVICES=1 {serve} /b --port 8001")
    result = kvtierctl("import", first, other, *RECORDED)
    tables = tables_of(result)
    assert (tables.get("pool"), tables["meta"], result["refusals"]) == (None, {"python": MEMCACHE_PYTHON}, [])


def test_the_user_in_a_container_also_runs_memcache_and_owns_the_key(place, kvtierctl):
    start = f"{DOCKER} -u 1234:1234 --cap-drop ALL engine:1 vllm serve /m --api-key 0123456789abcdefgh"
    result = kvtierctl("import", write(place / "start", start), *RECORDED, "--output", place / "out.toml")
    assert tables_of(result)["meta"]["docker_args"] == ["--user=1234:1234", "--cap-drop=ALL"]
    assert {Path(file).stat().st_uid for file in result["written"][1:]} == {1234}


def test_a_file_that_names_a_third_user_or_that_anybody_can_change_is_refused(place, kvtierctl):
    def error_code(owner, mode):
        script = write(place / "serve.sh", "sudo -u daemon vllm serve /m", owner, mode)
        return kvtierctl("import", script, *RECORDED).get("error", {}).get("code")

    assert error_code(ROOT, 0o755) is None
    assert error_code(NOBODY, 0o755) == "import.rights"
    assert error_code(ROOT, 0o777) == "import.rights"
    place.chmod(0o700)
    assert error_code(ROOT, 0o777) is None


def test_a_user_cannot_pass_a_script_off_as_roots_by_exchanging_it(place):
    private = write(place / "private", "text", mode=0o600)
    roots = write(place / "home/serve.sh", "")
    assert read_referenced_file(private, roots) == "text\n"
    place.chmod(0o1777)
    link = place / "link.sh"
    link.symlink_to(roots)
    os.lchown(link, NOBODY.pw_uid, -1)
    assert read_referenced_file(private, link) is None
    link.unlink()
    with pytest.raises(KvtierError):
        read_referenced_file(private, link)
    os.chown(roots.parent, NOBODY.pw_uid, -1)
    assert read_referenced_file(private, roots) is None


def test_an_ordinary_caller_lends_no_rights_either(place):
    private = write(place / "private", "text", NOBODY, 0o600)
    own = write(place / "own.sh", "", NOBODY)
    foreign = write(place / "foreign.sh", "", pwd.getpwnam("daemon"))
    read_referenced_file(private, own)  # loads the codec, which that user may not be able to reach
    with acting_as(NOBODY.pw_uid, NOBODY.pw_gid):
        assert (read_referenced_file(private, own), read_referenced_file(private, foreign)) == (
            "text\n",
            None,
        )
        check_safe_to_probe(FoundEngine("", (), {}, sources=(own,)))
        with pytest.raises(KvtierError):
            check_safe_to_probe(FoundEngine("", (), {}, sources=(foreign,)))


@pytest.mark.parametrize(
    ("user", "mode", "text"), [(ROOT, 0o640, "text\n"), (NOBODY, 0o644, "text\n"), (NOBODY, 0o640, None)]
)
def test_the_files_of_a_process_are_read_with_its_rights(place, user, mode, text):
    file = str(write(place / "file", "text", mode=mode))
    with process_of(user, env={"MMC_META_CONFIG_PATH": file}) as process:
        (engine,) = engines_of(process, user)
        assert read_engine_file(engine, (), file) == text
        assert read_running_meta_conf([process], [engine], HostView(), []) == (text or "")


def test_a_users_process_does_not_configure_roots_metaservice(place):
    file = str(write(place / "meta.conf", "text"))
    remarks = []
    with process_of(ROOT) as roots, process_of(NOBODY, env={"MMC_META_CONFIG_PATH": file}) as users:
        assert read_running_meta_conf([users], engines_of(roots, ROOT), HostView(), remarks) == ""
    assert "another user" in remarks[0]


@pytest.mark.parametrize(("mode", "engines"), [(0o700, 1), (0o4700, 0)])
def test_a_setuid_program_is_no_engine(place, mode, engines):
    shell = Path(shutil.copy("/bin/sh", place))
    shell.chmod(mode)
    with process_of(ROOT, shell) as process:
        assert len(engines_of(process, ROOT)) == engines


@pytest.mark.parametrize(("user", "option"), [(ROOT, ""), (NOBODY, f"{NOBODY.pw_uid}:{NOBODY.pw_gid}")])
def test_a_process_that_gave_up_root_in_its_container_does_not_get_it_back(user, option):
    with process_of(user) as process:
        ids = (user.pw_uid, user.pw_gid)
        container = _with_process_user(process, ids, DockerLine((), "engine:1"), os.getpid(), HostView())
    assert container.value("user") == option


def test_a_containers_process_does_not_steer_the_client_on_the_host():
    env = {"DOCKER_CONFIG": "/data", "OWN": "1"}
    with process_of(ROOT, env=env) as process:
        assert _read_engine_process(process, (0, 0), None, {}).env == env
        contained = _read_engine_process(process, (0, 0), DockerLine((), "engine:1"), {})
    assert contained.env == {"OWN": "1"}
    assert contained.remarks[0].startswith("DOCKER_CONFIG: left out")


@pytest.mark.parametrize("runner", [{}, {"runner": "docker", "image": "engine:1"}])
def test_a_private_model_tells_a_user_nothing(place, runner):
    write(place / "config.json", '{"model_type": "qwen3", "num_hidden_layers": 4}', mode=0o600)
    for user, facts in ((None, {str(place): False}), ("nobody", {})):
        engine = {"name": "e", "plugin": "vllm-ascend", "model": str(place), "user": user, **runner}
        settings = sanitize_for_inventory(Settings.model_validate({"engine": [engine]}))
        inventory = asyncio.run(with_model_facts(read_inventory(RECORDED[1]), settings, HostView(), None))
        assert inventory.hybrid_models == facts


async def test_a_link_in_a_container_does_not_lead_to_the_host(place):
    root = place / "container"
    root.mkdir()
    if b"not permitted" in subprocess.run(["chroot", root], capture_output=True, check=False).stderr:
        pytest.skip("root lacks CAP_SYS_CHROOT")
    (root / "link").symlink_to(write(place / "file", "the host's"))
    write(Path(f"{root}{place}/file"), "its own")
    assert (await inspect_path(f"{root}/link", with_text=True)).text == "the host's\n"
    assert (await inspect_path("/link", with_text=True, root=str(root))).text == "its own\n"


@pytest.mark.parametrize("series", ["auto", "emulated"])
@pytest.mark.parametrize("code", ['python = "PLACE/python3"', 'env = { PYTHONPATH = "PLACE" }'])
def test_plan_warns_of_a_unit_of_root_whose_code_a_user_can_change(place, kvtierctl, series, code):
    def warnings(more=""):
        engine = 'name = "e"\nplugin = "vllm-ascend"\nmodel = "/m"\ndevices = [0]'
        text = f'[node]\nseries = "{series}"\n[pool]\ndram = "1GiB"\n[[engine]]\n{engine}\n{code}\n{more}'
        file = write(place / "kvtierd.toml", text.replace("PLACE", str(place)))
        notes = kvtierctl("plan", "-s", file, *RECORDED)["notes"]
        return [n for n in notes if n["code"] == "unit.open-program" and str(place) in n["message"]]

    assert warnings() == []
    os.chown(place, NOBODY.pw_uid, -1)
    assert len(warnings()) == 1
    assert warnings('user = "nobody"') == []


@pytest.mark.parametrize("validated", [True, False])
def test_an_operator_reaches_the_daemon_in_spite_of_a_private_drop_in(place, monkeypatch, validated):
    file = write(place / "kvtierd.toml", f'[paths]\nruntime = "{place}"')
    write(place / "conf.d/imported.toml", '[pool]\ndram = "1GiB"', mode=0o600)
    socket = write(place / "kvtierd.sock", "")
    monkeypatch.setattr(common, "DEFAULT_SETTINGS", file)
    monkeypatch.setattr(common, "final_warnings", set())
    monkeypatch.setattr(common, "global_options", {"settings": None, "socket": None})
    load_settings(file)
    if validated:
        record_validated(file, place)
    else:
        monkeypatch.setattr(common, "DEFAULT_SOCKET", socket)
    common.socket_path(None, None)  # imports what it needs, which that user may not be able to reach
    with acting_as(NOBODY.pw_uid, NOBODY.pw_gid):
        with pytest.raises(KvtierError):
            load_settings(file)
        assert common.socket_path(None, None) == socket
        assert common.socket_path(None, None, needs_settings=True) == socket
    assert common.final_warnings == set()
