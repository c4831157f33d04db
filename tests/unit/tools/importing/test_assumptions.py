"""``$PWD``, ``${NAME:+...}`` and the host's address are what bash makes of them, and a note says what was assumed."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from kvtierd.errors import KvtierError
from kvtierd.plan.inventory import Nic
from kvtierd.tools.importing.host_addresses import find_recorded_addresses, read_own_addresses
from kvtierd.tools.importing.scripts import find_engines_in_files
from tests.support.imports import run_import, write_file

ADDRESSES = ("192.0.2.31", "198.51.100.4", "2001:db8::1")
CONTAINER = "docker run -d --name c --device /dev/davinci0"
HOSTS = "hosts=(192.0.2.30 192.0.2.31 192.0.2.32); me=$(hostname -I | cut -d' ' -f1)\n"
EACH_HOST = HOSTS + 'for i in "${!hosts[@]}"; do\n%s\ndone\n'


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(name, text):
    return write_file(Path(name).absolute(), text)


def imported(*files, addresses=ADDRESSES):
    (engine,) = find_engines_in_files(files, lambda argv: argv[:1] == ("vllm",), (), addresses)
    return engine


def refusal(*files, addresses=ADDRESSES):
    with pytest.raises(KvtierError) as error:
        imported(*files, addresses=addresses)
    assert "without a file while the engine runs" in error.value.hint
    return error.value.why


def started_by_bash(script):
    """Runs the script in its directory, on a host with ``ADDRESSES``."""
    env = {
        "PATH": os.defpath,
        "BASH_FUNC_vllm%%": "() { printf '%s\\0' vllm \"$@\"; }",
        "BASH_FUNC_hostname%%": f"() {{ echo '{' '.join(ADDRESSES)} '; }}",
    }
    ran = subprocess.run(
        ["bash", script], cwd=script.parent, env=env, capture_output=True, text=True, check=True, timeout=60
    )
    return tuple(ran.stdout.split("\0")[:-1])


@pytest.mark.parametrize(
    "text",
    [
        'vllm serve "$PWD/m"',
        "vllm serve ${PWD}/m",
        'vllm serve "$(pwd)" "`pwd`" "${PWD:-/x}"',
        'cd src; vllm serve "$PWD" "$(pwd)"',
        'cd src && cd ..; (cd src); vllm serve "$PWD"',
        'here=$PWD; cd /; vllm serve "$here" "$PWD"',
        'vllm serve "$(cd "$PWD/.." && pwd)"',
        "bash src/inner.sh",
        "cd src; bash -c 'vllm serve \"$PWD\"'",
    ],
)
def test_the_script_is_taken_to_start_where_it_lies(tmp_path, text):
    script = write("a b/serve.sh", text)
    inner = write("a b/src/inner.sh", 'vllm serve "$PWD"')
    engine = imported(script, *([inner] if "inner" in text else []))
    assert engine.argv == started_by_bash(script)
    assert f"is taken to be {tmp_path}/a b" in " ".join(engine.remarks)


def test_a_known_directory_is_not_assumed():
    engine = imported(write("serve.sh", 'cd /srv; cd chat; vllm serve "$PWD" "$(pwd)"'))
    assert (engine.argv[2:], engine.remarks) == (("/srv/chat", "/srv/chat"), ())


@pytest.mark.parametrize(
    "text",
    [
        "cd $UNSET; vllm serve $PWD",
        "cd $UNSET; cd src; vllm serve $PWD",
        "[ -d src ] && cd src; vllm serve $PWD",
        "[ -d /src ] && cd /src; vllm serve $PWD",
        "su - svc -c 'vllm serve $PWD'",
        "env -C src bash -c 'vllm serve $PWD'",
        f"{CONTAINER} image bash -c 'vllm serve $PWD'",
    ],
)
def test_another_directory_is_not_taken_for_the_scripts(text):
    assert "$PWD" in refusal(write("serve.sh", text))


@pytest.mark.parametrize(
    ("careful", "plain"),
    [
        ("/a${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}", "/a:$LD_LIBRARY_PATH"),
        ('"${LD_LIBRARY_PATH:+${LD_LIBRARY_PATH}:}/a"', "${LD_LIBRARY_PATH}:/a"),
        ('/a${LD_LIBRARY_PATH+":$LD_LIBRARY_PATH"}', "/a:$LD_LIBRARY_PATH"),
    ],
)
@pytest.mark.parametrize("before", ["", "LD_LIBRARY_PATH=/first:$LD_LIBRARY_PATH"])
def test_a_search_path_is_extended_as_by_the_plain_form(careful, plain, before):
    one, other = (
        imported(write("serve.sh", f"{before}\nexport LD_LIBRARY_PATH={value}\nvllm serve /m"))
        for value in (careful, plain)
    )
    assert one.env == other.env
    (remark,) = one.remarks
    assert "serve.sh:2: " in remark
    assert "has when the engine starts" in remark


@pytest.mark.parametrize(
    ("text", "is_assumed"),
    [
        ("vllm serve /m ${LORA_PATH:+--lora-modules a=$LORA_PATH}", True),
        ('vllm serve /m "a${MORE:+,$MORE}"', True),
        ("MORE=b; vllm serve /m a${MORE:+,$MORE}", False),
        ("unset PYTHONPATH; vllm serve /m /a${PYTHONPATH:+:$PYTHONPATH}", False),
    ],
)
def test_any_other_variable_that_the_file_does_not_set_is_taken_to_be_unset(text, is_assumed):
    script = write("serve.sh", text)
    engine = imported(script)
    assert engine.argv == started_by_bash(script)
    assert ("so it is taken to be empty" in " ".join(engine.remarks)) == is_assumed


@pytest.mark.parametrize("word", ["${K:+--api-key $K}", "${VLLM_API_KEY:+--auth}"])
def test_an_engine_does_not_lose_its_key_by_assumption(word):
    assert "is not set in the file" in refusal(write("serve.sh", f"vllm serve /m {word}"))


@pytest.mark.parametrize(
    "output",
    [
        "$(hostname -I | awk '{print $1}')",
        "$(hostname -I 2>/dev/null | awk '{ print $2; }')",
        "`hostname -I|awk -F \" \" '{print$2}'`",
        "$(hostname -I | awk '{print $4}')",
        "$(hostname -I | cut -d' ' -f1)",
        '$(hostname --all-ip-addresses | cut -f 2 -d " ")',
        "$(hostname -I | tr ' ' '\\n' | head -n 1)",
        "$(hostname -I | xargs)",
        "$(hostname -I)",
    ],
)
def test_the_address_is_what_bash_picks(output):
    script = write("serve.sh", f'all=({output})\none={output}\nvllm serve "$one" "${{all[0]}}"')
    engine = imported(script)
    assert engine.argv == started_by_bash(script)
    assert f"serve.sh:2: {output} is taken to be {engine.argv[2].strip() or 'empty'}," in engine.remarks[1]


@pytest.mark.parametrize(
    "text",
    [
        "vllm serve $(hostname -i)",
        "vllm serve $(hostname -I | awk '{print $NF}')",
        "vllm serve $(hostname -I | cut -f1)",
        "vllm serve $(hostname -I | cut -d. -f1)",
        "vllm serve $(hostname -I | grep 192)",
        "vllm serve $(hostname -I >file)",
        "vllm serve $(hostname -I; echo more)",
        "hostname() { echo other; }; vllm serve $(hostname -I)",
        f"{CONTAINER} image bash -c 'vllm serve $(hostname -I)'",
    ],
)
def test_other_output_is_refused(text):
    assert "is the output of a command" in refusal(write("serve.sh", text))


def test_a_container_on_the_hosts_network_has_its_addresses():
    script = write("serve.sh", f"{CONTAINER} --net=host image bash -c 'vllm serve $(hostname -I)'")
    assert imported(script).argv[2:] == ADDRESSES
    assert "is the output of a command" in refusal(script, addresses=())


@pytest.mark.skipif(not shutil.which("hostname"), reason="needs the program hostname")
def test_this_hosts_addresses_are_those_that_hostname_prints():
    printed = subprocess.run(
        ["hostname", "-I"], capture_output=True, text=True, check=True, timeout=60
    ).stdout
    assert list(read_own_addresses()) == printed.split()


def test_an_inventory_tells_the_addresses_only_if_their_order_is_certain():
    nics = [
        Nic(name="docker0", addresses=("172.17.0.1",)),
        Nic(name="enp1", addresses=("192.0.2.31", "2001:db8::1", "fe80::1")),
        Nic(name="enp2", addresses=("198.51.100.4",), up=False),
        Nic(name="lo", addresses=("127.0.0.1", "::1")),
    ]
    assert find_recorded_addresses(nics) == ("192.0.2.31", "172.17.0.1", "2001:db8::1")
    assert find_recorded_addresses([*nics, Nic(name="bond0", addresses=("203.0.113.9",))]) == ()


@pytest.mark.parametrize(
    "text",
    [
        EACH_HOST % 'if [ "$me" = "${hosts[$i]}" ]; then vllm serve $i ${hosts[0]}; fi',
        EACH_HOST
        % 'if [[ "$me" == "${hosts[i]}" || "" == "${hosts[${i}]}" ]]; then vllm serve $i; break; fi',
        EACH_HOST % '[ "$me" = "${hosts[$i]}" ] || continue; vllm serve $i',
        EACH_HOST % '[ "$me" = "${hosts[$i]}" ] && break' + "vllm serve $i",
        EACH_HOST % '[ "$me" != "${hosts[$i]}" ] || rank=$i' + "vllm serve $rank",
    ],
)
def test_a_host_finds_its_rank_in_a_list(text):
    script = write("serve.sh", text)
    assert imported(script).argv == started_by_bash(script)
    assert imported(script).argv[2] == "1"


@pytest.mark.parametrize(
    ("text", "why"),
    [
        (EACH_HOST % '[ "$(hostname)" = "${hosts[$i]}" ] || continue; vllm serve $i', "in a loop"),
        (EACH_HOST % "[ -f done ] && break; vllm serve $i", "in a loop"),
        (
            EACH_HOST % 'if [ "$(hostname)" = "${hosts[$i]}" ]; then vllm serve $i; fi',
            "depends on a condition",
        ),
        ('all=($(cat hosts)); for i in "${!all[@]}"; do vllm serve $i; done', "in a loop"),
        ("for i in 0 1; do vllm serve $i; done", "in a loop"),
        ("all=(a b); vllm serve ${all[$UNSET]}", "is an expansion that is not read"),
    ],
)
def test_a_rank_that_the_script_does_not_decide_is_refused(text, why):
    assert why in refusal(write("serve.sh", text))


def test_a_host_that_is_not_in_the_list_is_told_its_address():
    script = write("serve.sh", EACH_HOST % '[ "$me" = "${hosts[$i]}" ] && vllm serve $i')
    assert "is taken to be 203.0.113.9" in refusal(script, addresses=["203.0.113.9"])


@pytest.mark.slow
def test_the_address_comes_from_the_given_inventory():
    text = "export HCCL_IF_IP=$(hostname -I | awk '{print $1}')\nvllm serve /m --host $HCCL_IF_IP --port 9400"
    output = run_import(write("serve.sh", text), host="a3-16dies")
    assert (output.engine["host"], output.engine["env"]) == ("192.0.2.31", {"HCCL_IF_IP": "192.0.2.31"})
    assert "is taken to be 192.0.2.31" in output.notes
