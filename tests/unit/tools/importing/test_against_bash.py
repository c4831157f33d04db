"""Generated scripts run in the real bash. Import finds the engine that bash starts, or refuses."""

import random
import re
import shlex
import shutil
import subprocess

import pytest

from kvtierd.errors import KvtierError
from kvtierd.tools.importing.scripts import find_engines_in_files

pytestmark = pytest.mark.slow

SCRIPTS = 150
# Arguments, directory and environment, with \1 between them.
STAND_IN = f"""#!/bin/sh
printf '%s\\0' "$@"; printf '\\1'; pwd -P; printf '\\1'; exec {shutil.which("env")} -0
"""
SET_BY_THE_SHELL = {"PATH", "PWD", "OLDPWD", "SHLVL", "IFS", "_"}


def choices(text):
    return re.split(r"\s{2,}", text.strip())


# <name> is replaced by one of that rule's choices. All of them are builtins of bash that change no file.
GRAMMAR = {
    "v": choices("A  B  C"),
    "text": choices("""a  b  1  0  ''  'x y'  " z "  q\\ r  '{"k": 1}'  --flag"""),
    "word": choices("""
        <text>  <text>  <text>  $<v>  "$<v>"  ${<v>}<text>  "$<v>-$<v>"  '$<v>'  ${<v>:-<text>}  "${<v>-d}"
        ${<v>:+--with "$<v>"}  "${<v>:=e}"  "${<v>:-${<v>:-f}}"  $1  "$2"  "${1:-g}"  $#  "$*"  "${L[1]}"  $L
        "${L[*]}"  ${#L[@]}  ${#<v>}  $((N * 2 - 7))  $(( (N - 9) / 2 % 3 ))  "$PWD"
    """),
    "words": choices("""
        <word>  <word> <word>  <word> <words>  "$@"  $@  "${L[@]}"  ${L[@]}  "x${L[@]}y"  "${@:2}"  "${L[@]:1}"
    """),
    "test": choices("""
        [ "$<v>" = <text> ]  [ -n "$<v>" ]  test -z "$<v>"  [ ! "$<v>" != a ]  [ $N -gt 1 ]  [ $# -eq 2 ]
        [[ $<v> == [ax]* ]]  [[ $<v> != "a*" && -n $1 || $N -lt 2 ]]  (( N > 1 ))  true  false  ! [ "$<v>" ]
        <undecided>
    """),
    "undecided": choices("[ -d <root>/a ]  [ -d <root>/none ]"),
    "directory": choices("<root>/a  <root>/b  <root>/a/../b/  ../a  ../b  ."),
    "simple": choices("""
        <v>=<word>  <v>=<word>  <v>+=<word>  <v>=<word> <v>=<word>  <v>=<word> true  N=$((N + 1))
        export <v>  export <v>=<word> <v>=<word>  export "<v>=h"  export -n <v>  unset <v>
        local <v>=<word>  local <v>=<word>  declare <v>=<word>  declare -x <v>=<word>  : <word>
        L=(<words>)  L+=(<words>)  set -a  set +a  set -- <words>  shift  eval '<v>=$<v>'
        cd <directory>  cd - >&2  pushd <directory> >&2  popd >&2  <call>  <call>  <call>  <rare>  <rare>
    """),
    "rare": choices("""
        local <v>  declare -g <v>=<word>  declare +x <v>  declare -a L=(<words>)  declare -u <v>  readonly <v>
        read <v> <<< i  printf -v <v> j  <v>=$(echo k l)  ((N++))  let N+=1  L[1]=m  unset 'L[0]'  L=n
        IFS=$'\\n'  IFS=-  set -o allexport  unset -f f1  f1() { <v>=o; }  declare -n R=<v> && R=p
    """),
    "call": choices("<function> <words>  <function>  <v>=<word> <function> <word>"),
    "command": choices("<simple>  <simple>  <compound>"),
    "list": choices("<command>  <command>; <command>"),
    "compound": choices("""
        ( <list> )  { <list>; }  <simple> | <simple>  { <list>; } | :  <simple> & wait  <simple> && <simple> & wait
        <test> && <simple>  <test> || <simple>  <test> && <simple> || <simple>  <test> && return 1
        if <test>; then <list>; fi  if <test>; then <list>; elif <test>; then <list>; else <list>; fi
        if <call>; then <list>; fi  ( <list>; <test> || exit 3 ) || <simple>  : "$(<v>=s; cd ..)"
        case $<v> in a|b) <list>;; x*) <list>;& 1) <list>;;& *) <list>;; esac  <loop>
    """),
    "loop": choices("""
        for <v> in 1 2; do <list>; done  for _ in 1 2 3; do <list>; <test> && continue; <list>; done
        while true; do <list>; break; <list>; done  echo t | while read <v>; do <list>; done
    """),
    "engine": choices("""
        vllm serve <words> <words>  <v>=<word> vllm serve "$A" "$B" "$C"  exec vllm serve $A $B $C
        run=(vllm serve <words>); <test> && run+=(<words>); "${run[@]}"
        unset IFS; run="vllm serve"; if <test>; then run="$run --more"; fi; $run <words>
    """),
    "start": choices("""
        <engine>  <engine>  ( <list>; <engine> )  { <list>; <engine>; } & wait  : | { <engine>; }
        main() { local <v>=<word>; <simple>; <engine>; }; <v>=<word> main <words>
        if <test>; then <engine>; else <engine>; fi  <engine>; exit; <engine>
    """),
}


def generated_script(seed, root):
    rng = random.Random(seed)

    def expanded(text, functions):
        rules = GRAMMAR | {"root": [shlex.quote(str(root))], "function": functions}
        return re.sub(r"<(\w+)>", lambda rule: expanded(rng.choice(rules[rule[1]]), functions), text)

    # A function calls only those before it, so every script ends.
    return (
        expanded("A=<text> B=<text> C=<text> N=1 L=(u 'v w')\nset -- <text>\ncd <root>/b; cd ../a\n", [])
        + expanded("f1() {\n<list>\n<list>\n}\n", [":"])
        + expanded("function f2 {\n<list>\n<list>\n}\n", ["f1"])
        + expanded("<list>\n<call>\n<list>\n<start>\n", ["f1", "f2"])
    )


def prepare(root):
    for name in ("a", "b", "bin"):
        (root / name).mkdir()
    (root / "bin/vllm").write_text(STAND_IN)
    (root / "bin/vllm").chmod(0o755)


def own_variables(env):
    return {name: value for name, value in env.items() if name not in SET_BY_THE_SHELL}


def started_by_bash(file):
    printed = subprocess.run(
        [shutil.which("bash"), file],
        env={"PATH": str(file.parent / "bin")},
        cwd=file.parent,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=60,
    ).stdout
    if not printed:
        return None
    arguments, directory, variables = printed.split("\1")
    env = dict(entry.split("=", 1) for entry in variables.split("\0")[:-1])
    return arguments.split("\0")[:-1], own_variables(env), directory.strip()


def found_by_import(file):
    """None if import refuses the script, or would refuse a relative path in it."""
    try:
        (engine,) = find_engines_in_files([file], lambda words: "vllm serve" in " ".join(words))
    except KvtierError:
        return None
    arguments = list(engine.argv[engine.argv.index("vllm") + 1 :])
    return (arguments, own_variables(engine.env), engine.directory) if engine.directory else None


def test_import_gives_what_bash_gives_or_refuses(tmp_path):
    prepare(tmp_path)
    file = tmp_path / "start.sh"
    imported = 0
    for seed in range(SCRIPTS):
        file.write_text(generated_script(seed, tmp_path))
        if found := found_by_import(file):
            assert found == started_by_bash(file), f"seed {seed}:\n{file.read_text()}"
            imported += 1
    assert imported > 0.6 * SCRIPTS
