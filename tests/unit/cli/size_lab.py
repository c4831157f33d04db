"""What the tests of kvtierctl size share."""

import json
from typing import Any

import pytest

from kvtierd.cli import main

CONFIG = {
    "model_type": "qwen3", "num_hidden_layers": 64, "num_attention_heads": 64, "num_key_value_heads": 8, "head_dim": 128,
    "hidden_size": 5120, "torch_dtype": "bfloat16",
}  # fmt: skip


class Ctl:
    def __init__(self, capsys: pytest.CaptureFixture[str]) -> None:
        self._capsys = capsys

    def __call__(self, *arguments: object, code: int = 0) -> str:
        with pytest.raises(SystemExit) as ended:
            main(["size", *map(str, arguments)])
        out, err = self._capsys.readouterr()
        assert ended.value.code == code, out + err
        return out + err

    def json(self, *arguments: object, code: int = 0) -> Any:
        return json.loads(self(*arguments, "--json", code=code))

    def error(self, *arguments: object, code: int = 1) -> str:
        error = self.json(*arguments, code=code)["error"]
        assert error["message"]
        assert error["hint"]
        return str(error["code"])
