"""An installed program runs with the Python that it names, which need not lie beside it."""

import pytest

from tests.support.imports import run_import, write_file


@pytest.mark.parametrize(
    "start", ["[Service]\nExecStart={}/vllm serve /m", "PATH={}:$PATH\nsglang serve --model-path /m"]
)
@pytest.mark.parametrize(
    ("head", "python"),
    [
        ("#!/opt/py/bin/python3.12\n", "/opt/py/bin/python3.12"),
        ("\ufeff#! /opt/py/bin/python -sP\r\n", "/opt/py/bin/python"),
        ("""#!/bin/sh\n'''exec' "/opt/my env/python3" "$0" "$@"\n""", "/opt/my env/python3"),
    ],
)
def test_the_program_names_its_python(tmp_path, start, head, python):
    for name in ("vllm", "sglang"):
        write_file(tmp_path / name, head).chmod(0o755)
    output = run_import(write_file(tmp_path / "start", start.format(tmp_path)))
    assert output.engine["python"] == output.settings["meta"]["python"] == python


def test_env_finds_python_on_the_engines_path(tmp_path):
    program = write_file(tmp_path / "vllm", "#!/usr/bin/env -S python3 -u\n")
    write_file(tmp_path / "own/python3", "").chmod(0o755)
    script = write_file(tmp_path / "start", f"PATH={tmp_path}/own:$PATH {program} serve /m")
    assert run_import(script).engine["python"] == f"{tmp_path}/own/python3"


def test_an_interpreter_in_the_command_wins(tmp_path):
    program = write_file(tmp_path / "vllm", "#!/opt/a/python3\n")
    script = write_file(tmp_path / "start", f"/opt/b/python3 {program} serve /m")
    assert run_import(script).engine["python"] == "/opt/b/python3"


@pytest.mark.parametrize(
    ("before", "head"), [("docker run i", "#!/of/the/host/python3\n"), ("", "#!/bin/sh\n")]
)
def test_an_assumed_interpreter_has_a_note(tmp_path, before, head):
    program = write_file(tmp_path / "vllm", head)
    output = run_import(write_file(tmp_path / "start", f"{before} {program} serve /m"))
    assert f"{tmp_path}/python3 is assumed" in output.notes
