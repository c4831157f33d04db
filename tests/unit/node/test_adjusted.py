"""What actions have changed, on disk: kept, taken back, and set aside when it cannot be read."""

from pathlib import Path

from kvtierd.node.stores.adjustments import adjustments_file, read_adjustments, write_adjustments
from kvtierd.plan.adjustments import NO_ADJUSTMENTS, AddedHolder, Adjustments

SOME = Adjustments(evict_high=80, evict_low=70, holders=(AddedHolder(index=0, dram_bytes=1 << 26),))


def test_it_is_there_again_and_gone_when_all_is_taken_back(tmp_path: Path) -> None:
    file = adjustments_file(tmp_path)
    assert read_adjustments(file) == NO_ADJUSTMENTS
    write_adjustments(file, SOME)
    assert read_adjustments(adjustments_file(tmp_path)) == SOME
    write_adjustments(file, NO_ADJUSTMENTS)
    assert list(tmp_path.iterdir()) == []


def test_a_damaged_file_changes_nothing_is_said_and_is_not_lost(tmp_path: Path) -> None:
    for now in (SOME, NO_ADJUSTMENTS):
        file = adjustments_file(tmp_path)
        file.path.write_text('{"evict_high": 700}')
        assert read_adjustments(file) == NO_ADJUSTMENTS
        assert "evict_high" in file.problem
        write_adjustments(file, now)
        assert read_adjustments(file) == now
    assert {aside.read_text() for aside in tmp_path.glob("*.damaged-*")} == {'{"evict_high": 700}'}
