"""No pool is proposed for an engine that could never use it."""

import pytest

from tests.support.imports import run_import, write_file


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ("-tp 2 --kv-offloading-size 8", "kv-offloading-size"),
        ("-tp 4 --distributed-executor-backend ray", "Ray"),
    ],
)
def test_the_cause_is_named(tmp_path, options, cause):
    imported = run_import(
        write_file(tmp_path / "start.sh", f"ASCEND_RT_VISIBLE_DEVICES=0,1 vllm serve /m {options}\n")
    )
    assert "pool" not in imported.settings
    assert not imported.refusals
    assert any("without the pool" in line and cause in line for line in imported.notes.splitlines())
