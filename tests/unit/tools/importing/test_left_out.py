"""Import names each command that it leaves out, says what takes a router's place, and shows no secret of either."""

import re
import tomllib

import pytest

from kvtierd.node.planning.inputs import plan_for, read_inventory
from kvtierd.plugins import load_plugins
from kvtierd.settings import Settings
from tests.support.imports import INVENTORIES, import_running, run_import, write_file

pytestmark = pytest.mark.slow

ENGINE = "vllm serve /weights/m --port 9401"
CONTAINER = "docker run -d --net=host --name c --device /dev/davinci0 image sleep infinity"
ROUTER = "python3 -m sglang_router.launch_router --host 0.0.0.0 --port 9400"
SECRET = "opensesame"  # it has no form by which a secret is recognised


@pytest.fixture
def notes(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def notes(files, *options):
        files = {"a.sh": files} if isinstance(files, str) else files
        for name, text in files.items():
            write_file(tmp_path / name, text)
        output = run_import(*files, *options)
        assert output.error is None, output.error
        return output.notes

    return notes


def test_each_command_is_listed_once_wherever_it_stands(notes):
    second = "ASCEND_RT_VISIBLE_DEVICES=1 vllm serve /weights/m --port 9402"
    lines = [
        "mkdir /a",
        f"{ENGINE} &",
        "curl x",
        f"{second} &",
        "curl y",
        "python3 -u warm_up.py",
        "renice 5 1",
    ]
    listings = re.findall("not taken over.*", notes("\n".join([*lines, "sleep 5; echo done; wait"])))
    assert listings == [
        "not taken over from a.sh: mkdir (line 1), curl (lines 3 and 5), python3 warm_up.py (line 6), renice 5 1 (line 7)"
    ]


def test_a_script_with_nothing_but_its_engine_has_no_list(notes):
    assert "not taken over" not in notes(f"export A=1\n{ENGINE} &\nsleep 5; wait")


@pytest.mark.parametrize(
    ("files", "listed"),
    [
        ({"a.sh": ENGINE, "b.sh": "\npython3 -m exporter"}, "from b.sh: python3 -m exporter (line 2)"),
        ({"a.sh": f"{ENGINE} &\nsh b.sh", "b.sh": "etcd"}, "from b.sh: etcd (line 1)"),
        ({"a.sh": "sh b.sh\netcd", "b.sh": ENGINE}, "from a.sh: etcd (line 2)"),
        (f"{CONTAINER}\ndocker exec -d c {ENGINE}\ndocker exec c ray start", "ray start (line 3)"),
        (f"{ENGINE} &\nsource more.sh", "source more.sh (line 2)"),
        (f"{ENGINE} &\nuntil curl x; do sleep 1; done", "curl (line 2)"),
        ("\n".join([f"{ENGINE} &", *(f"tool{number}" for number in range(80))]), "tool79 (line 81)"),
    ],
)
def test_commands_of_other_files_and_containers_are_listed(notes, files, listed):
    assert listed in notes(files)


def test_what_follows_joined_ranks_is_not_lost(notes):
    rank = "vllm serve /weights/moe --enable-expert-parallel -dp 2 --data-parallel-address 192.0.2.7"
    lines = [
        f"ASCEND_RT_VISIBLE_DEVICES=0 {rank} --data-parallel-rank 0 --port 8100 &",
        f"ASCEND_RT_VISIBLE_DEVICES=1 nohup {rank} --data-parallel-rank 1 --port 8101 &",
        "bash proxy.sh",
    ]
    found = notes("\n".join(lines))
    for expected in ("ranks 0 to 1 are one engine", "nohup (line 2)", "proxy.sh, which was not given"):
        assert expected in found


@pytest.mark.parametrize(
    ("line", "name", "settings"),
    [
        (ROUTER, "sglang_router.launch_router", ' with host = "0.0.0.0" and port = 9400'),
        ("nohup /opt/bin/vllm-router --port=9400 >log &", "vllm-router", " with port = 9400"),
        ("python -u $EXAMPLES/hybrid_proxy_server.py --port $PORT", "hybrid_proxy_server.py", ""),
        ("vllm-router --port 9400 --api-key k", "vllm-router", " with port = 9400 and its key in api_key_file"),
        ("./load_balance_proxy_server_example.py --port 9400", "load_balance_proxy_server_example.py", " with port = 9400"),
        ("docker run -p 192.0.2.7:80:9400 image smg launch --port 9400", "smg", ' with host = "192.0.2.7" and port = 80'),
        ("docker run --net=host org/sgl-model-gateway:1 --port 9400", "sgl-model-gateway", " with port = 9400"),
    ],
)  # fmt: skip
@pytest.mark.parametrize("is_own_file", [False, True])
def test_a_router_is_named_with_what_takes_its_place(notes, line, name, settings, is_own_file):
    files = {"a.sh": ENGINE, "router.txt": f"\n{line}"} if is_own_file else f"{ENGINE} &\n{line}"
    (remark,) = re.findall(".*the router.*", notes(files))
    assert f":2: the router {name} is not taken over" in remark
    assert "Keep it running" in remark
    assert remark.endswith(f"let [gateway] take its port{settings} (docs/gateway.md)")


@pytest.mark.parametrize(
    "line", ["pkill -f vllm-router", "pip install vllm-router", "python3 warm.py --proxy a.py"]
)
def test_a_mention_is_no_router(notes, line):
    assert "the router" not in notes(f"{ENGINE} &\n{line}")


def test_the_gateway_is_not_advised_in_place_of_an_encoders_proxy(notes):
    assert "[gateway] cannot take its place" in notes(f"{ENGINE} &\npython disagg_epd_proxy.py --port 9400")


def test_the_advised_gateway_is_planned_on_the_routers_port(tmp_path):
    output = run_import(write_file(tmp_path / "a.sh", f"{ENGINE} &\n{ROUTER}"))
    advised = re.search(r"take its port with (.*) \(", output.notes)[1].replace(" and ", "\n")
    settings = Settings.model_validate(output.settings | {"gateway": tomllib.loads(advised)})
    plan = plan_for(settings, read_inventory(INVENTORIES / "a2-8cards.json"), load_plugins())
    assert plan.refusals == ()
    assert plan.gateway.url.endswith(":9400")


def test_the_routers_of_a_unit_and_a_compose_file_are_named(notes):
    files = {
        "router.service": f"[Service]\nExecStart=/usr/bin/{ROUTER}",
        "chat.service": f"[Service]\nExecStart=/usr/bin/{ENGINE}",
        "compose.yml": "services:\n  r: {image: i, command: vllm-router --port 1, ports: ['81:1']}",
    }
    found = notes(files)
    assert "router.service:2: the router sglang_router.launch_router" in found
    assert re.search("compose.yml:2: the router vllm-router .*port = 81", found)


def test_a_running_router_is_named(tmp_path, monkeypatch):
    engine = (tmp_path / "vllm", ENGINE.split()[1:], {})
    proxy = (tmp_path / "hybrid_proxy_server.py", ["--port", "9400", "--api-key", SECRET], {})
    output = import_running(monkeypatch, engine, proxy)
    assert re.search(r"\(pid \d+\): the router hybrid_proxy_server.py .*port = 9400", output.notes)
    assert SECRET not in output.notes


@pytest.mark.parametrize(
    "line",
    [
        f"{ROUTER} --api-key {SECRET}",
        f"{ROUTER} --password ${{WORD:-{SECRET}}}",
        f"vllm-router --host {SECRET} --port {SECRET}",
        f"WORD={SECRET} warm {SECRET}",
        f"nohup WORD=a/{SECRET} warm",
        f"'warm --login a/{SECRET}'",
        f"python3 -c 'login(\"{SECRET}\")'",
        f"curl 'https://example.org/?t={SECRET}&f=setup.sh'",
        f"taskset -c $CPUS warm {SECRET}",
        f"echo {SECRET} /sys/a",
        f"docker run image --login={SECRET}",
        f"docker run -e WORD={SECRET} vllm-router {SECRET}",
    ],
)
def test_no_secret_of_another_command_is_shown(notes, line):
    assert SECRET not in notes({"a.sh": f"{ENGINE} &\n{line}", "chat.key": SECRET})
