"""What a script's scopes and conditions mean for the engine that import finds."""

import pytest

from kvtierd.errors import KvtierError
from kvtierd.tools.importing.scripts import find_engines_in_files


@pytest.fixture
def found(tmp_path):
    def found(script):
        (tmp_path / "s.sh").write_text(script)
        (engine,) = find_engines_in_files([tmp_path / "s.sh"], lambda words: "vllm serve" in " ".join(words))
        return engine

    return found


@pytest.mark.parametrize(
    "script",
    [
        "M=/a; f() { local M=/b; }; f; vllm serve $M",
        "M=/a; M=/b | cat; M=/c & vllm serve $M",
        "cd /a; (cd /b); pushd /c; popd; vllm serve $PWD",
        'FAST=no; c=(vllm serve /a); if [ $FAST = yes ]; then c+=(--fast); fi; exec "${c[@]}"',
        'M=/a; c="vllm serve"; [[ -n $M ]] && c+=" \'$M\'"; eval "$c"',
        'set -- vllm serve /a; logged() { echo "$*"; "$@"; }; logged "$@"',
        "ROLE=p; case $ROLE in d) vllm serve /b;; p) vllm serve /a;; esac",
        "M=/a; if [ ! -d $M ]; then M=none; exit 1; fi; vllm serve $M; exit; vllm serve /b",
        "exec > >(tee log) 2>&1\nvllm serve /a </dev/null >log",
    ],
)
def test_the_engine_is_the_one_that_bash_starts(found, script):
    assert found(script).argv == ("vllm", "serve", "/a")


@pytest.mark.parametrize(
    ("script", "why"),
    [
        ('c=(vllm serve /a)\n[ -f /x ] && c+=(--x)\n"${c[@]}"', "s.sh:2: $c depends on the condition"),
        ('if x; then c="vllm serve /a"; else c=other; fi\n$c', "s.sh:1: $c depends on the condition"),
        ("M=/a\ngrep -q x /y && M=/b\nvllm serve $M", "s.sh:2: $M depends on the condition"),
        ("A=1\nif x; then export A; fi\nA=2; vllm serve /a", "s.sh:2: $A depends on the condition"),
        (
            "f() { if x; then local A; fi; export A=1; }\nf; vllm serve /a",
            "s.sh:1: $A depends on the condition",
        ),
        ("f() { export A; }\nA=1 f; vllm serve /a", "s.sh:1: $A is changed"),
        ("f() { vllm serve $2; }\nf $MORE /a", "s.sh:2: $MORE is not set"),
        ("export $(cat vars)\nvllm serve /a", "s.sh:1: $(cat vars) is the output of a command"),
        ("export IP=<node ip>\nvllm serve /a", "s.sh:1: <node ip> is a placeholder"),
        ("M=/snapshots/*\nvllm serve $M", "s.sh:2: /snapshots/* is a pattern"),
        ("exec vllm serve /a\n--port 1", "s.sh:2: --port follows a line without a backslash"),
        (
            """c="vllm serve 'a b'"\nx || c="vllm serve 'a c'"\neval $c""",
            "s.sh:2: $c depends on the condition",
        ),
        pytest.param("vllm serve /a &\n" * 200, "expands to more than", id="too many engines"),
        ("set -e; false\nvllm serve /a", "never reaches"),
        ('c=(vllm serve /a); exit\n"${c[@]}"', "never reaches"),
        ("if x; then . /a/bin/activate\nelse . /b/bin/activate; fi; vllm serve /a", "s.sh:2: which Python"),
    ],
)
def test_a_refusal_names_the_cause(found, script, why):
    with pytest.raises(KvtierError) as refusal:
        found(script)
    assert why in refusal.value.why


@pytest.mark.parametrize(
    ("script", "python"),
    [
        (". /a/bin/activate; (. /b/bin/activate; pip list); (vllm serve /m)", "/a/bin/python3"),
        (". /b/bin/activate && vllm serve /m | tee log &", "/b/bin/python3"),
        (". /b/bin/activate; deactivate; vllm serve /m", ""),
    ],
)
def test_an_activated_environment_has_its_scope(found, script, python):
    assert found(script).python == python


def test_a_search_path_needs_no_export(found):
    assert found("PYTHONPATH=/own:$PYTHONPATH\nvllm serve /m").env == {"PYTHONPATH": "/own:$PYTHONPATH"}
