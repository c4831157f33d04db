"""The script reader gives the words that bash gives, and names what it cannot know."""

import subprocess

import pytest

from kvtierd.command_lines.unknown_parts import find_unknown_parts
from kvtierd.tools.shell.compose import read_compose
from kvtierd.tools.shell.script import read_script


def served(script):
    return next(command for command in read_script(script).commands if command.words[:1] == ("serve",))


@pytest.mark.parametrize(
    "script",
    [
        """A=1; B="$A x"; serve $B "$B" '$B' \\$B "" a"b"'c' "q\\"\\n" # comment""",
        'A=(--x "y z"\n  # comment\n --w); A+=(1); serve "${A[@]}" "${A[*]}" $A',
        'E=; N=(); serve $E "$E" "${N[@]}" ${E:-8} "${U:-a b}" x#y',
        "P=8000; serve $((P + 2 * 3)) $(( $P / 3 )) >/dev/null --after 2>&1",
        "A=1 B=$A; B+=2; export C=$B; serve ${C}x \\\n  ${B}\\\ny",
        "cat >/dev/null <<'END'\nserve wrong\nEND\nserve right",
        'run() {\n  local port=$1\n  shift_free=1\n  serve "$port" $LATE "$@"\n}\nLATE=set; run 81 "a b"',
        "function main { serve $A; }\nA=1\nmain",
        "A=1; (A=2); true && B=3 && serve $A $B &\nwait",
        "if true; then A=1; serve $A; fi",
        "A=1; case x in y) B=2;; *) B=3;; esac; serve $A",
    ],
)
def test_the_words_are_those_of_bash(script):
    shell = f"exec 9>&1; serve() {{ printf '%s\\0' \"$@\" >&9; }}\n{script}"
    printed = subprocess.run(["bash", "-c", shell], capture_output=True, text=True, check=True, env={}).stdout
    assert list(served(script).words[1:]) == printed.split("\0")[:-1]


@pytest.mark.parametrize(
    ("script", "line", "text"),
    [
        ("PORT=$1\n\nserve $((PORT + 1))", 1, "$1"),
        ("serve ${2:-8000}", 1, "${2:-8000}"),
        ("\nserve $MODEL", 2, "$MODEL"),
        ("IP=$(hostname -I | awk '{print $1}')\nserve $IP", 1, "$(hostname -I | awk '{print $1}')"),
        ("A=1\nif test -d /x; then A=2; fi\nserve $A", 2, "$A"),
        ("A=1\n[ -d /x ] && A=2\nserve $A", 2, "$A"),
        ("for i in 1 2; do\nserve $i\ndone", 1, "$i"),
        ("serve a\n  --b c", 2, "--b"),
        ("serve a \\\n# --b \\\n  --c", 3, "--c"),
        ("serve a \\ \n  --b", 1, "\\"),
        ("serve a \\# why\n  --b", 1, "\\"),
        ("serve <model path>", 1, "<model path>"),
        ("serve ~/model", 1, "~"),
        ("serve /dev/davinci{0..7}", 1, "/dev/davinci{0..7}"),
    ],
)
def test_what_cannot_be_known_has_its_line(script, line, text):
    found = [unknown for word in served(script).words for unknown in find_unknown_parts(word)]
    assert [(unknown.line, unknown.text) for unknown in found] == [(line, text)]


def test_only_exported_variables_reach_a_command():
    assert served("A=1\nexport B=2 C=3\nD=4\nexport D\nunset C\r\nE=5 serve\r\n").env == {
        "B": "2",
        "D": "4",
        "E": "5",
    }


@pytest.mark.parametrize(
    "script",
    ["serve 'a", 'serve "a', "serve $(a", "A=(a", "f() { f; }; f", "A=xx\n" + "A=$A$A\n" * 30, "(" * 99],
)
def test_a_broken_or_endless_script_is_refused(script):
    with pytest.raises(ValueError, match=r"line|itself"):
        read_script(script)


def test_compose_keeps_texts_and_merges_anchors():
    text = """
x-common: &common
  image: engine:${TAG}
  environment: {SEED: 007, FLAG: no}
services:
  a:
    <<: *common
    volumes: [{type: bind, source: /data, target: /m, read_only: true}]
    command: [serve, "$$HOME", "${PORT:-80}"]
"""
    (command,), (assumed,), _ = read_compose(text, {"TAG": "1"})
    options = ("--env=SEED=007", "--env=FLAG=no", "--volume=/data:/m:ro")
    assert command.words == ("docker", "run", *options, "engine:1", "serve", "$HOME", "80")
    assert (assumed.line, assumed.text) == (9, "${PORT:-80}")


def test_compose_tells_empty_from_unset_and_expands_defaults():
    text = 'services: {a: {image: i, command: ["${E-a}", "${E:-b}", "${U:-${S}}", "${S:+c}"]}}'
    (command,) = read_compose(text, {"E": "", "S": "s"}).commands
    assert command.words[-4:] == ("", "b", "s", "c")


@pytest.mark.parametrize(
    ("written", "meant"), [("True", "true"), ("yes", "true"), ("ON", "true"), ("No", "false")]
)
def test_compose_booleans_are_read_in_every_spelling(written, meant):
    def commands(value):
        flags = ", ".join(f"{key}: {value}" for key in ("privileged", "read_only", "init", "tty"))
        volume = f"{{source: /a, target: /b, read_only: {value}}}"
        return read_compose(f"services:\n  a: {{image: i, {flags}, volumes: [{volume}]}}").commands

    assert commands(written) == commands(meant)
