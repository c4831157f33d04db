"""Relative mounts count from the directory that docker or compose would take."""

import pytest

from tests.support.imports import as_saved_on_windows, run_import, write_file

COMPOSE = "services:\n  e:\n    image: i\n    command: vllm serve /m/a\n    volumes:\n      - {}\n"


@pytest.mark.parametrize(
    ("volume", "mount"),
    [
        ("./models:/m", "stack/models:/m"),
        (".:/m:ro", "stack:/m:ro"),
        ("../models/:/m", "models:/m"),
        ("${MODELS:-.cache}:/m", "stack/.cache:/m"),
        ("{type: bind, source: models, target: /m, read_only: true}", "stack/models:/m:ro"),
    ],
)
def test_compose_counts_from_its_file(tmp_path, monkeypatch, volume, mount):
    write_file(tmp_path / "stack/compose.yaml", as_saved_on_windows(COMPOSE.format(volume)))
    monkeypatch.chdir(tmp_path)
    output = run_import("stack/compose.yaml")
    assert output.engine["mounts"] == [f"{tmp_path}/{mount}"]
    assert f"{tmp_path}/stack" in output.notes


def test_a_named_volume_is_no_path(tmp_path):
    output = run_import(write_file(tmp_path / "compose.yaml", COMPOSE.format("models:/m")))
    assert output.engine["docker_args"] == ["--volume=models:/m"]


@pytest.mark.parametrize("start", ["cd /srv\n", "[Service]\nWorkingDirectory=/srv\nExecStart="])
@pytest.mark.parametrize("option", ["-v ./models:/m", "--mount type=bind,src=./models,dst=/m"])
def test_docker_counts_from_its_working_directory(tmp_path, start, option):
    file = write_file(tmp_path / "start", f"{start}docker run {option} i vllm serve /m/a")
    assert run_import(file).engine["mounts"] == ["/srv/models:/m"]


@pytest.mark.parametrize("text", ["docker run -v ./a:/m i vllm serve /m/a", COMPOSE.format("~/a:/m")])
def test_an_unknown_directory_is_not_guessed(tmp_path, text):
    assert "write its absolute path" in run_import(write_file(tmp_path / "start", text)).error["why"]


def test_standard_input_has_no_directory(tmp_path):
    with write_file(tmp_path / "compose.yaml", COMPOSE.format("./a:/m")).open() as stream:
        assert "write its absolute path" in run_import(f"/dev/fd/{stream.fileno()}").error["why"]
