"""The guard follows the connector's thread of saves, and the workers' receipts reach the scheduler."""

import queue
import threading
from types import SimpleNamespace

import pytest
from kvtierd_vllm.pool_guard.owned_blocks import mark_gaps, mask_gaps, start_behind_gaps
from kvtierd_vllm.pool_guard.protocol import NULL_BLOCK, Receipt, Step, take_receipts
from kvtierd_vllm.pool_guard.save_queue import SaveQueue

LONGEST_SECONDS = 30
SCHEDULER = "kvtierd-1"


class SavingThread(threading.Thread):
    """Tells the step of each save that it begins, and ends that save when the test says so."""

    def __init__(self):
        super().__init__(daemon=True)
        self.request_queue = queue.Queue()
        self.step = None  # that the worker runs
        self.saves = SaveQueue(self, lambda: self.step)
        self._begun = queue.Queue()
        self._outcomes = queue.Queue()

    def run(self):
        while True:
            save = self.request_queue.get()
            try:
                if save is not None:
                    self._handle_request(save)
            except OSError:
                return

    def _handle_request(self, _save):
        self._begun.put(self.saves.step_in_progress())
        if self._outcomes.get(timeout=LONGEST_SECONDS) == "error":
            raise OSError

    def queue_save(self, number, save="save"):
        self.step = Step(SCHEDULER, number, may_save=True)
        self.request_queue.put(save)

    def await_save(self):
        return self._begun.get(timeout=LONGEST_SECONDS)

    def end_save(self, outcome="saved"):
        self._outcomes.put(outcome)


@pytest.fixture
def thread():
    thread = SavingThread()
    thread.start()
    yield thread
    thread.queue_save(99)
    thread.end_save("error")
    thread.join(LONGEST_SECONDS)


def start_waiting(thread):
    waiter = threading.Thread(target=thread.saves.wait_until_empty, daemon=True)
    waiter.start()
    return waiter


def has_ended(waiter, seconds=LONGEST_SECONDS):
    waiter.join(seconds)
    return not waiter.is_alive()


def test_a_pinned_save_reaches_the_thread_once_even_if_it_is_withdrawn():
    thread = SavingThread()
    thread.step = Step(SCHEDULER, 1)
    early, late, unpinned = (SimpleNamespace(can_save=False, event_id=event) for event in (1, 2, None))
    thread.request_queue.put(late)

    for _ in range(2):
        thread.saves.queue_withdrawn([early, late, unpinned])

    assert list(thread.request_queue.queue) == [late, early]


def test_a_save_belongs_to_the_step_that_has_queued_it(thread):
    for number in (1, 1, 3):
        thread.queue_save(number)
    seen = []
    for _ in range(3):
        step = thread.await_save()
        seen.append((step.number, [number for number in range(4) if thread.saves.has_saves_until(number)]))
        thread.end_save()
    assert seen == [(1, [1, 2, 3]), (1, [1, 2, 3]), (3, [3])]


def test_a_step_waits_until_the_last_save_has_ended(thread):
    thread.queue_save(1)
    thread.queue_save(2)
    waiter = start_waiting(thread)
    for _ in range(2):
        thread.await_save()
        assert not has_ended(waiter, seconds=0.02)
        thread.end_save()
    assert has_ended(waiter)
    assert not thread.saves.has_saves_until(2)


@pytest.mark.slow
def test_no_step_waits_for_a_thread_that_has_ended(thread):
    thread.queue_save(1)
    thread.queue_save(2)
    waiter = start_waiting(thread)
    thread.end_save("error")
    assert has_ended(waiter)


def test_an_empty_entry_is_no_save(thread):
    thread.queue_save(1, None)
    thread.queue_save(2)
    assert thread.await_save().number == 2
    thread.end_save()


def make_save(**fields):
    """Its request has released block 5, which is in the second group."""
    save = SimpleNamespace(block_ids_by_group=[[1, 2], [5, 6]], **fields)
    mark_gaps(save, [[1, 2], [NULL_BLOCK, 6]], earlier_tokens=0)
    return save


@pytest.mark.parametrize(("before", "after"), [(None, [False, True]), ([True, False], [True, True])])
def test_a_save_skips_the_blocks_that_its_request_has_released(thread, before, after):
    save = make_save(skip_null_blocks_by_group=before)
    thread.queue_save(1, save)
    assert thread.await_save().may_save
    assert save.block_ids_by_group == [[1, 2], [NULL_BLOCK, 6]]
    assert save.skip_null_blocks_by_group == after
    thread.end_save()


@pytest.mark.parametrize("splits_heads", [False, True])
def test_a_save_that_cannot_skip_released_blocks_is_dropped_and_the_next_is_made(thread, splits_heads):
    thread.worker = SimpleNamespace(tp_mismatch=splits_heads)
    thread.queue_save(1, make_save(skip_null_blocks_by_group=None) if splits_heads else make_save())
    thread.queue_save(1)
    for may_save in (False, True):
        assert thread.await_save().may_save == may_save
        thread.end_save()


def test_a_thread_that_does_not_fit_is_left_as_it_is():
    thread = SimpleNamespace(request_queue=queue.Queue(), is_alive=bool)
    with pytest.raises(AttributeError, match="_handle_request"):
        SaveQueue(thread, lambda: None)
    assert "put" not in vars(thread.request_queue)


def test_receipts_are_taken_out_of_the_finished_loads_and_requests_stay():
    requests = {"cmpl-1", "kvtierd-2 loaded 7", f"cmpl-{SCHEDULER} saved 9"}
    finished = requests | {receipt.for_step(SCHEDULER, 7) for receipt in Receipt}
    assert take_receipts(finished, SCHEDULER) == {(receipt, 7) for receipt in Receipt}
    assert finished == requests


def test_a_step_loads_in_its_forward_pass_only_if_it_is_itself_in_doubt():
    assert Step(SCHEDULER, 4, doubtful_steps=(3, 4)).loads_in_forward_pass
    assert not Step(SCHEDULER, 4, doubtful_steps=(3,)).loads_in_forward_pass


def test_a_step_saves_nothing_unless_the_scheduler_says_so():
    assert not Step(SCHEDULER, 1).may_save


@pytest.mark.parametrize("masks", [None, (None, None), (None, [True, True, False])])
def test_a_layerwise_save_masks_the_blocks_behind_a_window(masks):
    save = SimpleNamespace(block_ids_by_group=[[1, 2, 3], [4, 5, 6]])
    mark_gaps(save, [[1, 2, 3], [NULL_BLOCK, 5, 6]], earlier_tokens=256)
    saves_last = masks is None or masks[1] is None

    assert mask_gaps(lambda _: masks, save) == (None, [False, True, saves_last])


@pytest.mark.parametrize(
    ("first_block", "start", "expected"), [(4, 0, 0), (NULL_BLOCK, 0, 256), (NULL_BLOCK, 128, 128)]
)
def test_without_masks_a_first_layerwise_save_with_gaps_starts_behind_the_hit(first_block, start, expected):
    save = SimpleNamespace(block_ids_by_group=[[first_block, 5, 6]], save_start_token=start)
    mark_gaps(save, [[first_block, 5, 6]], earlier_tokens=256)

    assert start_behind_gaps(save)
    assert save.save_start_token == expected
