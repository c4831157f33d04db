import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtierd.endpoint.peers.hop import MAX_EPOCH
from kvtierd.endpoint.state.epochs import Epochs
from kvtierd.endpoint.targets import AnyTarget, PeerTarget
from kvtierd.errors import EndpointError

A, B = PeerTarget("node-a"), PeerTarget("node-b")


def code(epochs: Epochs, epoch: int | None, target: AnyTarget | None) -> str:
    with pytest.raises(EndpointError) as caught:
        epochs.assign(epoch, target)
    return caught.value.stable_code


def test_before_the_first_epoch_everything_goes() -> None:
    epochs = Epochs("prod")
    assert epochs.assign(None, A) == epochs
    assert epochs.assign(None, B) == epochs


def test_higher_wins_and_lower_is_refused() -> None:
    epochs = Epochs("prod").assign(5, A)
    assert (epochs.assigned, epochs.seen, epochs.master) == (5, 5, A)
    assert code(epochs, 4, A) == "endpoint.stale-epoch"
    assert code(epochs, None, A) == "endpoint.stale-epoch"
    assert epochs.assign(6, B).master == B


def test_one_epoch_has_one_master_who_may_be_away() -> None:
    epochs = Epochs("prod").assign(5, A)
    assert epochs.assign(5, A) == epochs
    assert code(epochs, 5, B) == "endpoint.epoch-conflict"
    away = epochs.assign(5, None)
    assert code(away, 5, B) == "endpoint.epoch-conflict"
    assert away.assign(5, A) == epochs
    nobody_yet = Epochs("prod").assign(5, None)
    assert nobody_yet.assign(5, B).master == B


def test_what_was_seen_counts() -> None:
    epochs = Epochs("prod").assign(5, A).with_seen_epoch(9)
    assert epochs.is_outdated
    assert code(epochs, 5, A) == "endpoint.stale-epoch"
    assert code(epochs, 8, A) == "endpoint.stale-epoch"
    assert not epochs.assign(9, B).is_outdated
    assert epochs.with_seen_epoch(3) == epochs
    assert epochs.with_seen_epoch(2**64 - 1).seen == MAX_EPOCH


@pytest.mark.slow
@given(
    st.lists(
        st.tuples(st.booleans(), st.integers(1, 6), st.sampled_from([A, B, None])),
        max_size=30,
    )
)
def test_no_epoch_ever_has_two_masters_and_none_comes_back(
    steps: list[tuple[bool, int, AnyTarget | None]],
) -> None:
    epochs, masters, highest = Epochs("prod"), {}, 0
    for assigned, epoch, target in steps:
        if not assigned:
            epochs = epochs.with_seen_epoch(epoch)
        else:
            try:
                epochs = epochs.assign(epoch, target)
            except EndpointError:
                assert epoch < highest or target not in (None, masters.get(epoch))
                continue
            assert epoch >= highest
            if target is not None:
                assert masters.setdefault(epoch, target) == target
        highest = max(highest, epoch)
        assert epochs.seen == highest
        epochs = Epochs.restore(epochs.as_saved_dict(), "prod", same_configuration=True)


def test_what_is_restored() -> None:
    epochs = Epochs("prod").assign(5, A).with_seen_epoch(7)
    saved = epochs.as_saved_dict()
    assert Epochs.restore(saved, "prod", same_configuration=True) == epochs
    changed = Epochs.restore(saved, "prod", same_configuration=False)
    assert (changed.assigned, changed.seen, changed.master) == (5, 7, None)
    assert Epochs.restore(saved, "test", same_configuration=True) == Epochs("test")


@pytest.mark.parametrize(
    "damage",
    [None, [], {"told": "5"}, {"told": 8}, {"seen": -1}, {"seen": 2**64}, {"cluster": 5}],
)
def test_damaged_epochs_are_a_fresh_start(damage: object) -> None:
    saved = Epochs("prod").assign(5, A).as_saved_dict()
    damaged = saved | damage if isinstance(damage, dict) else damage
    assert Epochs.restore(damaged, "prod", same_configuration=True) == Epochs("prod")


def test_a_damaged_master_costs_only_the_master() -> None:
    saved = Epochs("prod").assign(5, A).as_saved_dict() | {"master": {"x": 1}}
    assert Epochs.restore(saved, "prod", same_configuration=True) == Epochs("prod", 5, 5, None)
