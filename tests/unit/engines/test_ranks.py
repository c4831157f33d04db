"""Which data-parallel ranks an engine has, and how a request reaches one."""

from types import SimpleNamespace

from kvtierd.engines.ranks import RankAddress, list_ranks
from kvtierd.plan.engine import EngineObservation

SEEN = EngineObservation(rank_progress={"10": 0, "8": 5})


def test_ranks_come_from_the_metrics_in_numeric_order():
    assert list_ranks(SimpleNamespace(rank_header="X-rank"), SEEN) == (
        RankAddress("8", headers={"X-rank": "8"}),
        RankAddress("10", headers={"X-rank": "10"}),
    )


def test_a_field_of_the_body_has_the_rank_as_a_number():
    assert [rank.fields for rank in list_ranks(SimpleNamespace(rank_field="to"), SEEN)] == [
        {"to": 8},
        {"to": 10},
    ]


def test_there_are_none_without_metrics_or_a_way_to_reach_them():
    assert list_ranks(SimpleNamespace(rank_header="X-rank"), None) == ()
    assert list_ranks(SimpleNamespace(), SEEN) == ()
