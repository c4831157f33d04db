"""Small inputs that would take without end, and malformed ones, are refused with their line."""

import pytest

from kvtierd.command_lines.unknown_parts import find_unknown_parts
from kvtierd.tools.shell.budget import ExpansionBudget
from kvtierd.tools.shell.compose import is_compose, read_compose
from kvtierd.tools.shell.script import read_script


def doubling(template, levels=30):
    return "".join(
        template.replace("THIS", f"n{n + 1}").replace("LAST", f"n{n}") + "\n" for n in range(levels)
    )


def service(entry):
    return f"services:\n  a:\n    image: i\n    {entry}\n"


LARGE_VALUE = "a=x\n" + "a=$a$a\n" * 16
ENDLESS = {
    "appended text": LARGE_VALUE + "b+=$a\n" * 200,
    "copies of a text": LARGE_VALUE + "echo $a\n" * 200,
    "array": "a=('')\n" + 'a+=("${a[@]}")\n' * 40,
    "functions": doubling("THIS() { LAST; LAST; }", 18) + "n18",
    "eval": "a='eval $a'; eval $a",
    "background jobs": "x & " * 30_000,
    "long chain": "x && " * 30_000,
    "defaults": "echo " + "${a:-" * 400,
    "substitutions": "echo " + '"$(' * 400,
    "merged mappings": "x: &n0 {k: v}\n" + doubling("THIS: &THIS {<<: [*LAST, *LAST]}") + service("<<: *n30"),
    "aliased lists": "x: &n0 v\n" + doubling("THIS: &THIS [*LAST, *LAST]") + service("command: *n30"),
    "mapping within itself": "services: &a {<<: *a}",
    "deep lists": service("command: " + "[" * 100),
    "interpolation": service("user: " + "$LARGE" * 1000),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", ENDLESS)
def test_expansion_is_bounded(kind):
    text = ENDLESS[kind]
    with pytest.raises(ValueError, match=r"line \d+ (it expands|grows|is nested)"):
        if is_compose(text):
            read_compose(text, {"LARGE": "x" * 100_000})
        else:
            read_script(text)


def test_scripts_that_each_fit_share_one_budget():
    script = LARGE_VALUE + "echo $a\n" * 30
    budget = ExpansionBudget()
    read_script(script, budget=budget)
    with pytest.raises(ValueError, match="it expands"):
        read_script(script, budget=budget)


@pytest.mark.slow
def test_a_long_script_is_read():
    script = "\n" * 60_000 + "".join(f'export V{n}={n}\necho "$V{n}"\n' for n in range(900)) + "serve $V899"
    assert not is_compose(script)
    assert read_script(script).commands[-1].words == ("serve", "899")


@pytest.mark.parametrize("entry", [r'user: "\UFFFFFFFF"', r'user: "\U00110000"', r'user: "\ud800"', "[a]: b"])
def test_malformed_yaml_is_refused_with_its_line(entry):
    with pytest.raises(ValueError, match="line 4 "):
        read_compose(service(entry))


def test_a_list_in_place_of_a_port_is_unknown():
    (command,) = read_compose(service("ports: [{target: [80]}]")).commands
    assert [(unknown.line, unknown.text) for unknown in find_unknown_parts("".join(command.words))] == [
        (4, "ports")
    ]
