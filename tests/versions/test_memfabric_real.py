"""What SGLang's driver assumes of each MemFabric release, on its real wheel over the emulated driver."""

import itertools
import shutil
from pathlib import Path

import pytest

from kvtierd.emulator.build import ensure_driver
from tests.support import stand_in_torch
from tests.support.interpreters import MEMCACHE_PYTHON
from tests.support.real_tier import RealTier
from tests.support.waiting import wait_until
from tests.versions.wheels import STALLS_IN_JOINS, directory_of

pytestmark = [pytest.mark.real]
HERE = Path(__file__).parent
WAIT_SECONDS = 60
NO_ANSWER = "the rank does not answer"


@pytest.fixture(scope="module")
def driver(tmp_path_factory):
    return ensure_driver(tmp_path_factory.mktemp("driver"))


@pytest.fixture
def tier(version, driver, tmp_path, monkeypatch):
    if not directory_of(version).is_dir():
        pytest.skip(f"MemCache {version} is not installed: make test-memcache-versions does it")
    shutil.copy(stand_in_torch.__file__, tmp_path / "torch.py")
    monkeypatch.setenv("PYTHONPATH", f"{directory_of(version)}:{tmp_path}")
    tier = RealTier(tmp_path / "tier", driver)
    yield tier
    tier.close()


class TransferRank:
    """A process of ``transfer_rank.py``."""

    def __init__(self, tier, role):
        env = {"ASCEND_MF_STORE_URL": f"tcp://127.0.0.1:{tier.store_port}"}
        self.unit = tier.spawn(role, [MEMCACHE_PYTHON, str(HERE / "transfer_rank.py"), role], env)
        self.target = self._answer("ready")

    def _answer(self, label):
        return self.unit.await_output(f"{label}: ", WAIT_SECONDS).partition(f"{label}: ")[2].strip()

    def ask(self, label, command):
        print(label, command, file=self.unit.process.stdin, flush=True)
        # A fixed limit: a stalled rank keeps retrying, which would pass for progress.
        wait_until(lambda: f"{label}: " in self.unit.output() or not self.unit.alive, WAIT_SECONDS, NO_ANSWER)
        return self._answer(label)

    def hands_over(self, label, decode):
        return self.ask(label, f"send {decode.target}") == "0" and decode.ask(label, "read") == label


def hand_over_around_a_kill(tier):
    first = TransferRank(tier, "Prefill")
    second = TransferRank(tier, "Prefill")
    decode = TransferRank(tier, "Decode")
    assert second.hands_over("before-the-kill", decode)
    first.unit.kill()
    assert second.hands_over("after-the-kill", decode)
    assert second.hands_over("to-a-newcomer", TransferRank(tier, "Decode"))
    assert TransferRank(tier, "Prefill").hands_over("after-its-restart", decode)


@pytest.mark.parametrize("version", ["1.1.6", "1.2.0", "1.2.1", "1.3.0"])
def test_no_handover_depends_on_the_first_prefill_engine(tier, version):
    """A stalled join is chance, whereas a handover that needs the killed rank would fail at each attempt."""
    # A sender joins the receiver at their first handover.
    attempts_left = 4 if version in STALLS_IN_JOINS else 1
    while True:
        attempts_left -= 1
        try:
            hand_over_around_a_kill(tier)
        except AssertionError as error:
            has_stalled = NO_ANSWER in str(error)
            if not (has_stalled and attempts_left):
                raise
            for unit in tier.units:
                unit.kill()
        else:
            return


@pytest.mark.parametrize("version", ["1.0.4"])
def test_an_old_memfabric_loses_its_store_but_goes_on_and_reconnects(tier):
    labels = (f"attempt-{number}" for number in itertools.count())
    first = TransferRank(tier, "Prefill")
    second = TransferRank(tier, "Prefill")
    decode = TransferRank(tier, "Decode")
    # These ranks learn of each other in the background.
    wait_until(lambda: second.hands_over(next(labels), decode), WAIT_SECONDS)
    first.unit.kill()
    decode.unit.await_output(f"Failed to connect to 127.0.0.1:{tier.store_port}", WAIT_SECONDS)
    assert second.hands_over("without-the-store", decode)
    restarted = TransferRank(tier, "Prefill")
    wait_until(lambda: restarted.hands_over(next(labels), decode), WAIT_SECONDS)
    assert second.hands_over("with-the-new-store", decode)
