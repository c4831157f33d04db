"""Which provider a client's failed saves single out. The client has rank 0."""

import pytest

from kvtierd.endpoint.clients import SuspectProviders


@pytest.mark.parametrize(
    ("calls", "rank"),
    [
        pytest.param("-123 -123", None, id="all are in each call"),
        pytest.param("-123 +12", 3, id="the others work"),
        pytest.param("-13 +1 -23", 3, id="one is in each failure"),
        pytest.param("-123 +1", None, id="two are left"),
        pytest.param("-01 +0", None, id="its own card may be at fault"),
        pytest.param("-1 -2 -3", None, id="no other works"),
        pytest.param("-13 +1 +3", None, id="it works again"),
        pytest.param("-13 +1 -2", None, id="a failure elsewhere"),
    ],
)
def test_a_provider_is_named_only_if_the_others_work(calls, rank):
    suspects = SuspectProviders()
    for second, call in enumerate(calls.split()):
        ranks = set(map(int, call[1:]))
        if call.startswith("-"):
            suspects.record_failure(ranks, second)
        else:
            suspects.record_success(ranks, own_rank=0)
    assert suspects.rank == rank
