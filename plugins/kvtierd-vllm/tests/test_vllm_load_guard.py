"""The guard's two halves without vLLM. tests/guide runs them in the real scheduler and engine."""

from types import SimpleNamespace
from unittest import mock

import pytest
from kvtierd_vllm.load_guard.admission import LoadAdmission
from kvtierd_vllm.load_guard.loader import CheckedLoader


@pytest.mark.parametrize(
    ("rank", "answer", "failed"),
    [
        (0, [0, 0, 0], set()),
        (0, [-1, 0, 0], {7}),
        (1, [-1, 0, 0], {3}),
        (0, [0], {7, 3, 5}),
        (0, None, {7, 3, 5}),
        (0, RuntimeError("no connection"), {7, 3, 5}),
    ],
)
def test_failed_blocks_are_known_once_and_before_the_load_ends(rank, answer, failed):
    thread = mock.Mock(block_size=4, tp_rank=rank)
    thread.token_database.process_tokens = lambda end, _, first: [
        (at, at + 4, mock.Mock()) for at in range(first, end, 4)
    ]
    thread.token_database.prepare_value = lambda start, _, blocks: ([], [], blocks[start // 4])
    thread.m_store.store.batch_get_into_layers.side_effect = [answer]
    loader = CheckedLoader(thread)
    reports = []
    thread.set_finished_request = lambda name: reports.append((name, loader.take_failed_blocks()))
    load = SimpleNamespace(vllm_cached_tokens=4, token_len=16)
    loader.load(SimpleNamespace(req_id="a", block_ids=[9, 7, 3, 5], block_hashes=[], load_spec=load))
    assert reports == [("a", failed)]
    assert loader.take_failed_blocks() == set()


@pytest.fixture
def admission():
    admission = LoadAdmission(cache_blocks=10, block_tokens=4)
    admission.begins_load("a", 17)
    return admission


def test_a_request_loads_only_into_its_first_blocks(admission):
    admission.runs("b")
    assert [admission.may_load(name) for name in "abc"] == [False, False, True]
    admission.forget("b")
    assert admission.may_load("b")


def test_only_a_request_that_would_not_fit_beside_the_loads_waits(admission):
    assert admission.must_wait("large", 17)
    assert not admission.must_wait("small", 9)
    assert not admission.must_wait("a", 17)
    admission.runs("a")
    assert not admission.must_wait("as large as the cache", 40)


def test_an_aborted_request_keeps_its_blocks_until_its_load_ends(admission):
    admission.begins_load("b", 5)
    assert admission.abort("a") is True
    assert admission.loads_ended({"b"}) == set()
    assert admission.loads_ended({"a"}) == {"a"}
    assert admission.may_load("a")


def test_an_id_that_vllm_remembers_as_loaded_never_loads_again(admission):
    admission.loads_ended({"a"})
    assert admission.abort("a") is False
    admission.runs("a")
    admission.forget("a")
    assert not admission.may_load("a")
