"""A script's own directory is what the real bash makes of it, or the import stops."""

import os
import subprocess
from pathlib import Path

import pytest

from kvtierd.errors import KvtierError
from kvtierd.tools.importing.scripts import find_engines_in_files

SERVE = 'vllm serve "$D"'
USUAL = f'D=$(cd "$(dirname "$0")" && pwd)\n{SERVE}'
CONTAINER = "docker run -d --name c --device /dev/davinci0 image sleep infinity"


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(name, text):
    path = Path(name).absolute()
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def imported(*files):
    (engine,) = find_engines_in_files([Path(file) for file in files], lambda argv: argv[:1] == ("vllm",))
    return engine


def refusal(*files):
    with pytest.raises(KvtierError) as error:
        imported(*files)
    return error.value.why


def started_by_bash(script):
    env = {"PATH": os.defpath, "BASH_FUNC_vllm%%": "() { printf '%s\\n' vllm \"$@\"; }"}
    ran = subprocess.run(["bash", script], env=env, capture_output=True, text=True, check=True, timeout=60)
    return tuple(ran.stdout.splitlines())


@pytest.mark.parametrize(
    "line",
    [
        'D=$(cd "$(dirname "$0")" && pwd)',
        'D="$( cd -- "$( dirname -- "${BASH_SOURCE[0]}" )" &> /dev/null && pwd )"',
        'D=$(cd "$(dirname "${BASH_SOURCE[0]:-$0}")" >/dev/null 2>&1; pwd -P)',
        'D=$(CDPATH= cd -P "$(dirname "$BASH_SOURCE")/.." && pwd)',
        'D=$(cd "$(dirname "${0}")/../models" || exit 1; pwd)',
        'D=$(cd "$(dirname "$0")"; cd ..; pwd)/chat',
        'D=`dirname "$0"`',
        'D=$(cd "`dirname "$0"`"; pwd)',
        'D=`cd "\\`dirname "$0"\\`"; pwd`',
        'D=$(dirname "$0")/..',
        'D=$(dirname "$(readlink -f "$0")")',
        'D=$(dirname "$(dirname "$(realpath "${BASH_SOURCE[0]}")")")',
        'D=$(realpath "$(dirname "$0")/..")',
        'S=$(readlink -f "$0"); D=$(dirname "$S")',
        'H=$(dirname "$0"); D=$(cd "$H/.." && pwd)',
        'cd "$(dirname "$0")"; D=$(pwd)',
    ],
)
def test_the_directory_is_that_of_bash_also_behind_links(tmp_path, line):
    script = write("releases/v 2/bin/serve.sh", f"{line}\n{SERVE}")
    for models in ("releases/v 2/models", "models"):
        Path(models).mkdir()
    Path("current").symlink_to(script.parent)
    Path("models/link.sh").symlink_to(script)
    for path in (script, tmp_path / "current/serve.sh", tmp_path / "models/link.sh"):
        assert imported(path.relative_to(tmp_path)).argv == started_by_bash(path)


def test_an_unquoted_directory_is_split_as_in_bash():
    script = write("a b/serve.sh", 'vllm serve $(dirname "$0")/chat')
    assert imported(script).argv == started_by_bash(script)


def test_a_sourced_file_has_its_own_bash_source_but_the_callers_name():
    library = write("lib/paths.sh", 'go() { vllm serve "$(dirname "$0")" "$(dirname "$BASH_SOURCE")"; }')
    script = write("serve.sh", '. "$(dirname "$0")/lib/paths.sh"\ngo')
    assert imported(script, library).argv == started_by_bash(script)


def test_a_note_shows_the_directory_once(tmp_path):
    (remark,) = imported(write("serve.sh", USUAL)).remarks
    assert f'serve.sh:1: $(cd "$(dirname "$0")" && pwd) is taken to be {tmp_path};' in remark


@pytest.mark.parametrize(
    "caller", ["bash /srv/chat/serve.sh", f"{CONTAINER}\ndocker exec -w /srv c chat/serve.sh"]
)
def test_a_copy_lies_where_its_caller_says_and_its_links_are_not_known(caller):
    start = write("start.sh", caller)
    assert imported(start, write("serve.sh", USUAL)).argv[2] == "/srv/chat"
    assert "is the output of a command" in refusal(start, write("serve.sh", USUAL.replace("pwd", "pwd -P")))


@pytest.mark.parametrize("entry", ["", "docker exec c bash serve.sh", "docker exec -w /srv c serve.sh"])
def test_the_hosts_directory_is_not_that_in_a_container(entry):
    files = (write("start.sh", f"{CONTAINER}\n{entry}"), write("serve.sh", USUAL))
    assert 'serve.sh:1: $(cd "$(dirname "$0")" && pwd) is the output of a command' in refusal(*files)


def test_a_script_from_a_pipe_has_no_directory():
    reader, writer = os.pipe()
    with os.fdopen(reader):
        with os.fdopen(writer, "w") as stream:
            stream.write(USUAL)
        assert "is the output of a command" in refusal(f"/dev/fd/{reader}")


@pytest.mark.parametrize(
    "line",
    [
        'D=$(basename "$0")',
        'D=$(dirname "$0" | tr a b)',
        'D=$(dirname "$0" > file)',
        'D=$(dirname "$0"; pwd)',
        'D=$(cd "$(dirname "$0")" && touch ran && pwd)',
        'D=$(cd "$(dirname "$0")/$1" && pwd)',
        'D=$(readlink "$0")',
        "D=$(readlink -f /usr/bin)",
        "D=$(cd .. && pwd)",
        'D=`dirname "$0`',
        'dirname() { echo /x; }; D=$(dirname "$0")',
        """exec bash -c 'vllm serve "$(dirname "$0")"'""",
    ],
)
def test_other_output_stays_unknown(line):
    assert "is the output of a command" in refusal(write("serve.sh", f"{line}\n{SERVE}"))
    assert not Path("ran").exists()
