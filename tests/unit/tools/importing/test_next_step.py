"""What import tells the operator to do next."""

import json
from pathlib import Path

import pytest

from kvtierd.cli import main
from tests.support.mentions import InOrder

HOST = Path(__file__).parents[3] / "fixtures/inventory/a2-8cards.json"
RUN = "docker run --name box --net=host --device /dev/davinci0"


@pytest.mark.parametrize(
    ("cards", "writes", "step"),
    [
        (2, False, "add --output"),
        (2, True, "keep what starts the old engine until verify has passed"),
        (16, False, "correct what is REFUSED"),
        (16, True, "correct what is REFUSED"),
    ],
)
def test_the_old_engine_is_stopped_only_for_settings_that_plan(tmp_path, capsys, cards, writes, step):
    script = tmp_path / "serve.sh"
    script.write_text(f"vllm serve /m -tp {cards}")
    output = ["--output", str(tmp_path / "out.toml")] if writes else []
    with pytest.raises(SystemExit):
        main(["import", str(script), "--inventory", str(HOST), *output])
    (line,) = (line for line in capsys.readouterr().out.splitlines() if "Next:" in line)
    assert line.startswith(f"# Next: {step}")


def import_file(file: Path, text: str, capsys: pytest.CaptureFixture[str]) -> tuple[str, str]:
    """Returns what import prints before and after "Next:" for a file with this text, which it must accept."""
    file.write_text(text)
    with pytest.raises(SystemExit) as ended:
        main(["import", str(file), "--inventory", str(HOST), "--output", str(file.with_name("out.toml"))])
    notes, _, steps = capsys.readouterr().out.partition("Next:")
    assert not ended.value.code, notes
    return notes, steps


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("rm.sh", f"{RUN} --rm vllm-memcache vllm serve /m"),
        ("restart.sh", f"{RUN} --restart=always vllm-memcache vllm serve /m"),
        (
            "exec.sh",
            f"{RUN} -itd vllm-memcache bash\ndocker exec box pip install x\ndocker exec box vllm serve /m",
        ),
    ],
)
def test_a_container_is_kept_and_its_changes_are_named(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], name: str, text: str
) -> None:
    notes, steps = import_file(tmp_path / name, text, capsys)
    assert notes.count("docker commit") == 1
    assert "remove it" not in notes
    assert "restart" not in (tmp_path / "out.toml").read_text()
    assert steps == InOrder("docker commit box", "docker update --restart=no box", "Stop", "kvtierctl verify")


def test_a_container_is_saved_before_its_unit_stops_it(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    unit = f"[Service]\nExecStart=/usr/bin/{RUN} --rm vllm-memcache vllm serve /m\n"
    _, steps = import_file(tmp_path / "llm.service", unit, capsys)
    assert steps == InOrder("docker commit box", "systemctl disable --now llm.service")


def test_an_engine_on_the_host_gets_no_advice_on_docker(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    notes, steps = import_file(tmp_path / "serve.sh", "vllm serve /m", capsys)
    assert "docker" not in notes.replace(str(tmp_path), "") + steps


@pytest.mark.parametrize(("kv_role", "option"), [("kv_producer", "--yes"), ("kv_consumer", "--answer-only")])
def test_a_decode_engine_only_has_to_answer(tmp_path, capsys, kv_role, option):
    sizes = {side: {"dp_size": 1, "tp_size": 1} for side in ("prefill", "decode")}
    transfer = {"kv_connector": "MooncakeConnectorV1", "kv_role": kv_role, "kv_connector_extra_config": sizes}
    _, steps = import_file(
        tmp_path / "serve.sh", f"vllm serve /m --kv-transfer-config '{json.dumps(transfer)}'", capsys
    )
    assert f"kvtierctl verify m {option} --wait" in steps
