"""Each word before an engine's command, and each given file, is taken over, listed, or stops the import."""

import itertools
import json
import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

import pytest

from kvtierd.cli import main
from kvtierd.command_lines.engine import read_line
from kvtierd.doctor.processes import read_processes
from kvtierd.errors import KvtierError
from kvtierd.host.view import HostView
from kvtierd.quantities import format_cpu_list
from kvtierd.tools.importing.processes import find_running_engines
from kvtierd.tools.importing.scripts import find_engines_in_files

HOST = Path(__file__).parents[3] / "fixtures/inventory/a2-8cards.json"
CPU = max(os.sched_getaffinity(0))
DOCKER = "docker run --net=host --name e --device /dev/davinci3"
STAND_IN = """#!/bin/sh
echo "$*"; id -un; pwd -P; nice; sed -n 's/^Cpus_allowed_list:\\t//p' /proc/self/status; env | grep ^T_ || true
"""


def starts_engine(argv):
    return read_line(argv, "", "given") is not None


@pytest.fixture
def write(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def write(files):
        files = {"a.sh": files} if isinstance(files, str) else files
        for name, text in files.items():
            Path(name).parent.mkdir(exist_ok=True)
            Path(name).write_text(text)
        return [Path(name) for name in files]

    return write


@pytest.fixture
def found(write):
    """The one engine of some files, which is the same in each of their orders."""

    def found(files):
        results = [
            find_engines_in_files(paths, starts_engine) for paths in itertools.permutations(write(files))
        ]
        assert all(result == results[0] for result in results)
        (engine,) = results[0]
        return engine

    return found


@pytest.fixture
def imported(write, capsys):
    def imported(files):
        with pytest.raises(SystemExit):
            main(["import", *map(str, write(files)), "--inventory", str(HOST), "--json"])
        result = json.loads(capsys.readouterr().out)
        (table,) = tomllib.loads(result["settings"])["engine"]
        return table, "\n".join(result["engines"][0]["remarks"])

    return imported


@pytest.fixture(scope="module")
def vllm():
    """Other users cannot enter pytest's directories."""
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        Path(directory).chmod(0o755)
        program = Path(directory, "vllm")
        program.write_text(STAND_IN)
        program.chmod(0o755)
        yield program


def assert_as_it_runs(engine):
    """Compares it with what the stand-in sees when bash runs a.sh."""
    ran = subprocess.run(["bash", "a.sh"], capture_output=True, text=True, input="", check=True, timeout=60)
    arguments, user, directory, nice, cpus, *variables = ran.stdout.splitlines()
    assert " ".join(engine.argv[1:]) == arguments
    assert {f"{name}={value}" for name, value in engine.env.items()} == set(variables)
    assert engine.settings.get("cpus", format_cpu_list(os.sched_getaffinity(0))) == cpus
    assert min(os.nice(0) + engine.settings.get("nice", 0), 19) == int(nice)
    if not any("profile" in remark for remark in engine.remarks):
        assert engine.directory == directory
    if os.geteuid() == 0:
        assert (engine.user or "root") == user


@pytest.mark.parametrize(
    "line",
    [
        "env T_C=3 T_A='x y' @",
        "env -i T_C=3 @",
        "env - T_C=3 @",
        "env -uT_A --unset T_B T_B=4 @",
        "env -C /etc --chdir=bin @",
        "env -S '-u T_A T_C=\"x y\" nice' -n 2 @",
        "setsid -w env T_C=3 nohup @",
        "flock % @ --port 8001",
        "flock -xn -E 9 --close % env T_C=3 @",
        "flock -sF -w5 --timeout=5 % @",
        "flock --nonblock % -c 'T_C=3 @ --port 800$T_A'",
        "exec 9>%; flock -n 9 || exit 1; @",
        "exec -c @",
        "command stdbuf -oL -e 0 timeout -k 5 --foreground 1m @",
        "time -p T_C=3 @",
        "nice @",
        "nice -3 nice --adjustment=2 @",
        "nice -n 50 @",
        f"taskset -c {CPU} env T_C=3 @",
        f"taskset -c {CPU}-{CPU + 1}:2 @",
        f"taskset {1 << CPU:#x} @",
        "env T_C=3 nice -n1 bash -euo pipefail -c 'cd bin; exec env -u T_A @ --port $1 --seed $T_C' name 8001",
        "runuser -u nobody -- env T_C=3 @ --port 8001",
        "runuser nobody -s /bin/sh -c 'nice -n -5 @'",
        "su -s /bin/sh -c '@ --port $1' nobody name 8001",
        "su - nobody -s /bin/sh -w T_B -c '@'",
    ],
)
def test_a_wrapper_is_read_as_the_real_program_acts(found, vllm, line, tmp_path):
    line = line.replace("%", str(tmp_path / "lock"))
    if "nobody" in line and (os.geteuid() != 0 or not shutil.which(line.split()[0])):
        pytest.skip("changing the user needs root, and util-linux on its PATH")
    assert_as_it_runs(found(f"cd /usr; export T_A=1 T_B=2\n{line.replace('@', f'{vllm} serve /m')}"))


@pytest.mark.parametrize(
    "loop",
    [
        "for v in http_proxy https_proxy; do unset $v; done",
        "for v in T_A T_B; do unset $v; done",
        'N="A B"; for v in $N\ndo\n  unset -v "T_$v"\ndone; export T_LAST=$v',
        'N=(T_A T_D); for v in "${N[@]}"; do unset $v; unset T_B; done',
    ],
)
def test_a_loop_unsets_the_variables_that_bash_unsets(found, vllm, loop):
    assert_as_it_runs(found(f"cd /usr; export T_A=1 T_B=2 T_C=3\n{loop}\n{vllm} serve /m"))


def test_a_lock_is_listed_and_unset_proxies_are_left_out(imported):
    table, remarks = imported(
        "export http_proxy=http://proxy:3128 KEPT=1 ASCEND_RT_VISIBLE_DEVICES=4\n"
        "for v in http_proxy https_proxy; do unset $v; done\n"
        "flock -n /run/serve.lock vllm serve /m --port 8113"
    )
    assert (table["model"], table["port"], table["devices"]) == ("/m", 8113, [4])
    assert table["env"] == {"KEPT": "1"}
    assert "flock -n /run/serve.lock (line 3)" in remarks


@pytest.mark.parametrize(
    ("outer", "inner"),
    [
        ("export T_A=1; T_B=2; nice bash b.sh 8001 x", 'cd /usr; % --port $1 --seed "${T_B:-0}"'),
        ("bash b.sh % --port 8001", 'cd /usr; export T_A=1; exec "$@"'),
        ("P=8001; . ./b.sh", "cd /usr; % --port $P"),
        ("set -- 8001; source b.sh 7; % --port $1", "cd /usr; declare -x T_A=$1; return; export T_B=2"),
        ('set -a; . "$(dirname "$0")/b.sh"; start 8001', "T_A=1\nstart() { cd /usr; % --port $1; }"),
    ],
)
def test_a_given_script_is_followed_as_bash_runs_it(found, vllm, outer, inner):
    command = f"{vllm} serve /m"
    engine = found({"a.sh": outer.replace("%", command), "b.sh": inner.replace("%", command)})
    assert_as_it_runs(engine)
    assert engine.sources == (Path("a.sh"), Path("b.sh"))


@pytest.mark.parametrize(
    ("wrapper", "user", "kept"),
    [
        ("sudo -u svc", "svc", "TZ"),
        ("sudo -Eu svc", "svc", "A B TZ"),
        ("sudo --user=#1000 --preserve-env=B C=3", "1000", "B C TZ"),
        ("sudo -iu svc env A=$A", "svc", "A TZ"),
        ("[me@host srv]$ sudo C=3 -u svc", "svc", "C TZ"),
        ("runuser -u svc -- sudo", "", "TZ"),
    ],
)
def test_sudo_changes_the_user_and_resets_the_variables(found, wrapper, user, kept):
    engine = found(f"export A=1 B=2 TZ=UTC PYTHONPATH=/p\n{wrapper} vllm serve /m")
    assert (engine.user, sorted(engine.env)) == (user, kept.split())
    (remark,) = (remark for remark in engine.remarks if "sudo does not pass" in remark)
    assert set(remark.rpartition(": ")[2].split(", ")) == {"A", "B", "PYTHONPATH"} - set(kept.split())


def test_the_settings_keep_user_key_cards_and_cpus(imported):
    table, _ = imported(
        "setsid sudo -u nobody VLLM_API_KEY=key-of-clients taskset -c 0-7:2 nice -n 5"
        " env ASCEND_RT_VISIBLE_DEVICES=4 vllm serve /m"
    )
    assert (table["user"], table["devices"], table["cpus"], table["nice"]) == ("nobody", [4], "0,2,4,6", 5)
    assert table["api_key_file"].endswith("/m.key")


def test_numa_nodes_become_their_cpus(imported):
    table, remarks = imported("numactl -N 1 --membind=1 vllm serve /m")
    assert table["cpus"] == json.loads(HOST.read_text())["numa_nodes"][1]["cpus"]
    assert "numactl --membind 1 (line 1)" in remarks
    table, remarks = imported("numactl -N 1,63 vllm serve /m")
    assert "cpus" not in table
    assert "NUMA nodes 1,63" in remarks


@pytest.mark.parametrize(
    "start",
    [
        "/opt/e/bin/python3 -uX faulthandler -m vllm.entrypoints.openai.api_server --model",
        "conda run --no-capture-output -p /opt/e vllm serve",
        "cd /opt; e/bin/vllm serve",
        "cd /opt; . e/bin/activate; uv run --active vllm serve",
    ],
)
def test_the_interpreter_is_kept(imported, start):
    assert imported(f"{start} /m")[0]["python"] == "/opt/e/bin/python3"


@pytest.mark.parametrize(
    "files",
    [
        f"sudo {DOCKER} -u 1000 -e A=1 --cpuset-cpus 2 i vllm serve /m",
        f"taskset 1 {DOCKER} --cpuset-cpus 0-9 i tini -- gosu 1000 sh -c 'A=1 numactl -C 2 vllm serve /m'",
        {"a.sh": "nohup docker exec -u 1000 -e A=1 e taskset 4 vllm serve /m", "b.sh": f"{DOCKER} i bash"},
        {
            "a.sh": "taskset -c $((A + 1)) vllm serve /m",
            "b.sh": f"{DOCKER} -e A=1 i bash\ndocker exec -it -u 1000 e bash",
        },
        {"a.sh": "taskset -c $1 vllm serve /m", "b.sh": f"{DOCKER} -u 1000 -e A=1 i /in/a.sh 2"},
        {
            "a.env": 'A="1" # one',
            "a.yml": "services:\n e: {image: i, user: 1000, cpuset: 2, env_file: a.env, devices: [/dev/davinci3],"
            " command: vllm serve /m}",
        },
    ],
)
def test_an_engine_in_a_container_keeps_its_user_there(imported, files):
    table, remarks = imported(files)
    assert (table["docker_args"], table.get("user")) == (["--user=1000"], None)
    assert (table["env"], table["cpus"], table["devices"]) == ({"A": "1"}, "2", [3])
    assert "nothing is taken" not in remarks
    assert "no engine was found" not in remarks


def test_dockers_options_are_kept_or_listed(imported):
    table, remarks = imported(
        "nice docker run --rm --ip 10.0.0.2 --cap-drop ALL -p 9100:9100 -v /w:/w:ro,z i vllm serve /m"
    )
    assert (table["docker_args"], table.get("nice")) == (["--cap-drop=ALL"], None)
    for listed in ("--rm, --ip, z of the mount /w", "9100:9100", "8000 was not published", "nice of docker"):
        assert listed in remarks


def test_what_is_dropped_is_listed_with_its_line(found):
    engine = found(
        "ulimit -n 65535; umask 077\nsudo sysctl -w vm.swappiness=0\necho 0 > /proc/sys/kernel/numa_balancing\n"
        "echo vllm serve; sudo pkill -f 'vllm serve'; ray start --head; hf login secret\n"
        "{ nohup timeout 1d python -u /bin/vllm serve /m 2>&1; } > log &\nulimit -c 0"
    )
    assert engine.remarks == (
        "not taken over from a.sh: 2>&1 >log (line 5), nohup (line 5), timeout 1d (line 5), python -u (line 5)",
    )
    assert engine.left_out == (
        (
            "not taken over from a.sh: ulimit -n 65535 (line 1), umask 077 (line 1), sysctl -w vm.swappiness=0 (line 2),"
            " echo 0 >/proc/sys/kernel/numa_balancing (line 3), pkill (line 4), ray start (line 4), hf (line 4),"
            " ulimit -c 0 (line 6)"
        ),
    )


@pytest.mark.parametrize("wrapper", ["conda run -n serving", "uv run", "conda activate serving;"])
def test_an_interpreter_that_is_not_known_is_asked_for(found, wrapper):
    engine = found(f". /opt/other/bin/activate; {wrapper} vllm serve /m")
    assert engine.python == ""
    assert "as python in [[engine]]" in engine.remarks[0]


def test_a_file_that_gives_nothing_is_named(found):
    engine = found({"a.sh": "chmod +x b.sh; vllm serve /m", "b.sh": "export VLLM_API_KEY=k"})
    assert engine.remarks[-1].startswith("nothing is taken from b.sh")


def test_a_container_without_an_engine_is_named(found):
    engine = found("docker run -e UNSET proxy\nvllm serve /m")
    assert engine.container is None
    assert engine.remarks[-1].endswith("the containers of a.sh:1")


def test_a_file_of_another_directory_is_not_taken_silently(found):
    engine = found({"x/a.sh": ". ./b.sh; vllm serve $M", "y/b.sh": "M=/m"})
    assert engine.remarks == ("y/b.sh is taken for ./b.sh of x/a.sh",)
    engine = found({"x/a.yml": "services:\n e: {image: i, command: 'vllm serve ${M:-/x}'}", "y/.env": "M=/y"})
    assert engine.argv[-1] == "/x"


def test_a_script_counts_as_often_as_it_is_started(write):
    files = {
        "x/b.sh": "vllm serve /x$1",
        "y/b.sh": "vllm serve /y",
        "a.sh": "/srv/x/b.sh 1 & sh x/b.sh 2 & y/b.sh",
    }
    engines = find_engines_in_files(write(files) * 2, starts_engine)
    assert [engine.argv[2] for engine in engines] == ["/x1", "/x2", "/y"]


@pytest.mark.parametrize(
    ("files", "why"),
    [
        ("\nfirejail --net=none vllm serve /m", "a.sh:2: the engine is started through firejail"),
        ("nohup torchrun -m vllm.entrypoints.openai.api_server", "through torchrun"),
        ("python3 -m cProfile -m sglang.launch_server", "through python3"),
        ("chroot /r bash -c 'cd /;vllm serve /m'", "through chroot"),
        (f"ssh b {DOCKER} i vllm serve /m", "through ssh"),
        (f"{DOCKER} --entrypoint /enter.sh i vllm serve /m", "through /enter.sh; give that file too"),
        ("docker -H ssh://b run i vllm serve /m", "may be on another host"),
        ("docker compose exec e vllm serve /m", "through docker compose"),
        ("sudo -R /r vllm serve /m", "through sudo, and its option -R is not understood"),
        ("sudo -u $WHO vllm serve /m", "a.sh:1: $WHO is not set"),
        ("$WRAPPER vllm serve /m", "a.sh:1: $WRAPPER is not set"),
        ("timeout $LIMIT vllm serve /m", "a.sh:1: $LIMIT is not set"),
        ("flock /l -c vllm serve /m", "through flock, and its -c takes exactly one word"),
        ("for v in $(cat names); do unset $v; done; vllm serve /m", "a.sh:1: $v depends"),
        ("select v in A B; do unset $v; done; vllm serve /m", "a.sh:1: $v depends"),
        ("numactl -C +0-3 vllm serve /m", "not a plain list"),
        ("VLLM_API_KEY=k sudo -u svc vllm serve /m", "a.sh:1: sudo removes VLLM_API_KEY"),
        (f"A=1 sudo {DOCKER} -e A i vllm serve /m", "a.sh:1: sudo removes A"),
        ("su - svc\nvllm serve /m", "a.sh:1: this opens a shell of another user"),
        ("su svc <<END\nvllm serve /m\nEND", "a.sh:1: an engine's command is in a here-document"),
        ("nohup " * 30 + "vllm serve /m", "a.sh: line 1 has more than 24 wrappers"),
        ("sudo -u '' vllm serve /m", "its user is empty"),
        ("nohup KEY=a/secret vllm serve /m", "through KEY=, which"),
        ("$ export VLLM_API_KEY=k\n$ vllm serve /m", "a.sh:1: export has no effect"),
        ("docker run $OPTIONS i vllm serve /m", "a.sh:1: $OPTIONS is not set"),
        ("docker exec -it -u svc e bash\nvllm serve /m", "a.sh:1: the engine may be meant to run in"),
        pytest.param(f"sudo -{'H' * 200} vllm serve /m", "more than 100 options", id="options"),
        pytest.param(
            f"taskset -c {'0-4000,' * 2000}1 vllm serve /m", "more than kvtierctl reads", id="ranges"
        ),
        ('[ $(id -u) = 0 ] && exec sudo -u svc "$0"\nvllm serve /m', "a.sh:1: this opens a shell of another"),
        (f"if x; then {DOCKER} i sh; else {DOCKER} j sh; fi; vllm serve /m", "another container named e"),
        (
            {"a.sh": "su svc <<END\nsh b.sh\nEND", "b.sh": "vllm serve /m"},
            "a.sh:1: an engine's command is in",
        ),
        ({"a.sh": "sh b.sh", "b.sh": "sh a.sh; vllm serve /m"}, "start each other"),
        ("bash b.sh", "a.sh:1 starts b.sh, which was not given"),
        (
            {"a.sh": "tmux new 'sh b.sh'", "b.sh": "vllm serve /m"},
            "a.sh:1: the engine is started through tmux",
        ),
        (
            {"a.sh": "while x; do sh b.sh; done", "b.sh": "vllm serve /m"},
            "a.sh:1: the engine is started in a loop",
        ),
        ({"a.sh": "\nsh b.sh $(cat m)", "b.sh": "vllm serve $1"}, "a.sh:2: $(cat m) is the output"),
        ({"a.sh": ". b.sh; vllm serve $M", "b.sh": "\nM=$(cat m)"}, "b.sh:2: $(cat m) is the output"),
        ({"a.sh": ". b.sh; vllm serve /m", "b.sh": "\nM='"}, "b.sh: the ' of line 2"),
        ({"a.sh": "sh /b.sh", "x/b.sh": "", "y/b.sh": ""}, "may be x/b.sh or y/b.sh"),
    ],
)
def test_what_is_not_understood_stops_the_import(found, files, why):
    with pytest.raises(KvtierError) as raised:
        found(files)
    assert why in raised.value.why


@pytest.mark.slow
def test_a_running_wrapper_is_not_taken_for_its_engine(tmp_path):
    (tmp_path / "vllm").write_text("import sys; print(flush=True); sys.stdin.read()")
    (tmp_path / "launcher").write_text("import subprocess, sys; subprocess.run(sys.argv[1:])")
    wrappers = [
        sys.executable,
        tmp_path / "launcher",
        "taskset",
        "-c",
        str(CPU),
        "nice",
        "-n50",
        "env",
        "OWN=1",
    ]
    argv = (str(tmp_path / "vllm"), "serve", str(tmp_path / "wrapped"), "--port", "8125")
    env = {"PATH": os.defpath, "ASCEND_RT_VISIBLE_DEVICES": "7"}
    with subprocess.Popen([*wrappers, sys.executable, "-u", *argv], env=env, stdin=-1, stdout=-1) as launcher:
        launcher.stdout.readline()
        processes = {pid: p for pid, p in read_processes(HostView()).items() if launcher.pid in {pid, p.ppid}}
        (engine,), _ = find_running_engines(processes, starts_engine, HostView(), frozenset())
        of_others, _ = find_running_engines(processes, starts_engine, HostView(), frozenset({launcher.pid}))
    assert (engine.argv, engine.env["OWN"], engine.settings["nice"]) == ((sys.executable, *argv), "1", 19)
    assert engine.settings.get("cpus", format_cpu_list(os.sched_getaffinity(1))) == str(CPU)
    assert of_others == []


def test_an_environment_at_the_front_of_path_gives_the_interpreter(found, tmp_path):
    script = f"export PATH={tmp_path}:$PATH\nvllm serve /m"
    assert f"if vllm comes from {tmp_path}" in " ".join(found(script).remarks)
    for name in ("vllm", "python3"):
        (tmp_path / name).touch(0o755)
    assert found(script).python == f"{tmp_path}/python3"


def test_a_call_for_help_is_no_engine(found):
    assert found("vllm serve --help >/dev/null\nvllm serve /m").argv == ("vllm", "serve", "/m")


@pytest.mark.parametrize(("name", "l3"), [("openPangu-Embedded-7B", None), ("Qwen3-Embedding-8B", "off")])
def test_a_model_for_embedded_devices_is_no_embedding_model(imported, name, l3):
    table, _ = imported(f"vllm serve /weights/{name} --seed 1")
    assert table["args"].get("l3") == l3


@pytest.mark.slow
def test_a_long_script_that_does_not_expand_is_read(found):
    assert found("mkdir -p /logs\n" * 4000 + "vllm serve /m").where == "a.sh:4001"
