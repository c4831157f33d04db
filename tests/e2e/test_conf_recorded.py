"""Replays the real MemCache's verdicts on conf files (``make test-conf RECORD=1``), and asks a few again."""

import json

import pytest

from tests.e2e.conf_cases import ALL_CASES, FINE, REFUSED
from tests.e2e.conf_lab import RECORDS, VERSION, Oracle, assert_as_listed, differences, real_outcome
from tests.e2e.conf_lab import oracle as oracle  # noqa: PLC0414 - a fixture
from tests.support.interpreters import memcache_distribution


def recorded(*, generated: bool) -> dict[tuple[str, bytes], str]:
    rows = map(json.loads, RECORDS.read_text().splitlines())
    return {
        (kind, data.encode("latin-1")): outcome
        for kind, name, outcome, data in rows
        if (name == "generated") == generated
    }


def test_listed_files() -> None:
    outcomes = recorded(generated=False)
    for case in ALL_CASES:
        assert (case.kind, case.data) in outcomes, f"{case.name}: run make test-conf RECORD=1"
        assert_as_listed(case, outcomes[case.kind, case.data])


@pytest.mark.parametrize("kind", ["meta", "local", "sglang-meta", "sglang-storage"])
def test_generated_files(kind: str) -> None:
    outcomes = {data: outcome for (of, data), outcome in recorded(generated=True).items() if of == kind}
    assert {FINE, REFUSED} <= set(outcomes.values())
    assert [found for data, outcome in outcomes.items() for found in differences(kind, data, outcome)] == []


@pytest.mark.real
def test_the_installed_memcache_still_agrees(oracle: Oracle) -> None:
    assert memcache_distribution("memcache-hybrid").version == VERSION
    for case in ALL_CASES:
        if case.name in {"plain", "https", "protocol in capitals"}:
            assert_as_listed(case, real_outcome(case, oracle))
