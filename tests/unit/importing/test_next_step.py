"""What import tells the operator to do next."""

from pathlib import Path

import pytest

from kvtierd.cli import main

HOST = Path(__file__).parents[2] / "fixtures/inventory/a2-8cards.json"


@pytest.mark.parametrize(
    ("cards", "writes", "step"),
    [
        (2, False, "add --output"),
        (2, True, "stop the old engine"),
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
