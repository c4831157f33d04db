"""What makes a benchmark fail. Nothing is timed here."""

import sys
import types

import pytest

from bench.__main__ import main
from bench.ratios import ratio_guard
from bench.report import Row, report_and_exit


@pytest.mark.parametrize(
    ("row", "verdict", "status", "named"),
    [
        (Row("lookup", "3 x"), "information", 0, ""),
        (Row("lookup", "1 x", "<= 2 x", True), "holds", 0, ""),
        (Row("lookup", "2 x", "<= 2 x", None), "UNCLEAR", 0, "UNCLEAR: lookup: 2 x; its bound is <= 2 x"),
        (Row("lookup", "3 x", "<= 2 x", False), "MISSED", 1, "MISSED: lookup: 3 x; its bound is <= 2 x"),
    ],
)
def test_only_a_missed_guard_fails_a_benchmark(row, verdict, status, named, capsys):
    with pytest.raises(SystemExit) as ended:
        report_and_exit(iter([row, Row("put", "1 x", "<= 2 x", True)]))
    output = capsys.readouterr()
    assert ended.value.code == status
    assert output.out.splitlines()[1].endswith(verdict)
    assert output.err.strip() == named


def test_a_ratio_notices_slower_code_but_neither_a_slower_machine_nor_one_disturbance():
    pairs = [(1.1, 1.0), (3.3, 3.0), (50.0, 1.0)]
    assert ratio_guard("lookup", pairs, "bare", 1.2).holds
    slower = [(own * 1.2, other) for own, other in pairs]
    assert ratio_guard("lookup", slower, "bare", 1.2).verdict == "MISSED"


def test_a_part_that_breaks_fails_the_run_and_the_next_is_still_measured(monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "bench.curve", types.SimpleNamespace(rows=sys.exit))
    monkeypatch.setitem(sys.modules, "bench.cli", types.SimpleNamespace(rows=lambda: [Row("a verb", "1 s")]))
    monkeypatch.setattr(sys, "argv", ["bench", "curve", "cli"])
    with pytest.raises(SystemExit) as ended:
        main()
    output = capsys.readouterr()
    assert ended.value.code == 1
    assert "MISSED: curve: the measurement" in output.err
    assert "a verb" in output.out


def test_an_unknown_part_is_refused_before_anything_is_measured(monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["bench", "decide", "relay"])
    with pytest.raises(SystemExit) as ended:
        main()
    assert ended.value.code == 2
    assert capsys.readouterr().out == ""
