"""A provider returns to the config store later than its clients, after a planned restart of the MetaService."""

import signal
import time

import pytest

from kvtierd.endpoint.relay.pump import ABSENT_CHECK_SECONDS, ABSENT_CHECKS, RECONNECT_SECONDS
from kvtierd.memcache.rest import MetaClient
from tests.e2e.real_endpoint import SIZE, await_roles
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real]
UNMAPPED = "type=REMWLST"  # in a client's log


@pytest.fixture
def front(real_tier, endpoint):
    return endpoint()


@pytest.fixture
def meta(real_tier, front):
    real_tier.protocol = "device_sdma"
    real_tier.max_dram = "1GB"
    return real_tier.start_meta()


@pytest.fixture
def holder(real_tier, meta):
    return real_tier.start_pool(dram="1GB")


@pytest.fixture
def worker(real_tier, holder):
    return real_tier.client(device=1)


def restart_without_holder(tier, front, meta, holder, worker):
    """Returns when the worker is back in the config store. The holder stays stopped."""
    front.do("quiesce", 15.0)
    holder.signal(signal.SIGSTOP)
    meta.kill()
    time.sleep(RECONNECT_SECONDS)  # from now on, the worker may have missed a replacement
    tier.start_meta()
    wait_until(lambda: "Reconnect to server successful" in worker.unit.output(), what="the worker is back")


def test_a_layerwise_save_succeeds_as_soon_as_a_slow_provider_is_back(real_tier, front, meta, holder, worker):
    """vLLM Ascend ends its engine for a failed copy."""
    roles = real_tier.ask(MetaClient.cluster_status).roles()
    restart_without_holder(real_tier, front, meta, holder, worker)
    time.sleep(RECONNECT_SECONDS + 1.0)
    holder.signal(signal.SIGCONT)

    # As the daemon does.
    await_roles(real_tier, front, roles)
    front.await_back(2)
    front.do("serve")

    assert worker.call("begin_layerwise_save", keys=["a"], size=SIZE) == [True]
    assert worker.call("end_layerwise_save", keys=["a"], size=SIZE) == [0, 0]
    assert UNMAPPED not in worker.unit.output()


def test_a_dead_provider_does_not_delay_the_recovery(real_tier, front, meta, holder, worker):
    """The daemon waits until the worker counts as back."""
    restart_without_holder(real_tier, front, meta, holder, worker)
    holder.kill()
    front.await_back(1)
    assert UNMAPPED in worker.unit.output()


def test_a_provider_is_given_up_when_the_daemon_stops_waiting(real_tier, front, meta, holder, worker):
    restart_without_holder(real_tier, front, meta, holder, worker)
    time.sleep(ABSENT_CHECKS * ABSENT_CHECK_SECONDS + 1.0)
    assert UNMAPPED not in worker.unit.output()
    front.do("serve")
    front.do("admit", "all")
    front.await_back(1)
    assert UNMAPPED in worker.unit.output()
