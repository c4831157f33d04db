"""No request makes kvtierd heal the real vllm-ascend 0.13, but a failed copy does, although the pool is healthy.

The engine has no guard, since only then does kvtierd learn of failed loads from the log.
"""

import json
import re
import signal
import urllib.request

import pytest

from tests.guide.guide_lab import MODEL_NAME, WITHOUT_GUARD, GuideLab
from tests.guide.traffic import RACING_ENGINE, Traffic, ask, new_document
from tests.support.demo_node import kvtierctl
from tests.support.nodes import merge

pytestmark = [pytest.mark.real, pytest.mark.release, pytest.mark.timeout(1200)]

SECRET = "my-diagnosis"
HEADER = "(Worker_TP0 pid=7) ERROR 01-02 03:04:05"
QUOTED_ERRORS = [
    "Failed to get 2 keys out of 7.",
    f"{HEADER} [memcache_backend.py:82] Failed to get key ['k'],res:[-1]",
    f"{HEADER} [multiproc_executor.py:315] Worker proc VllmWorker-0 died unexpectedly",
]
LOGGED_PROMPTS = {"args": {"enable-log-requests": True}, "env": {"VLLM_LOGGING_LEVEL": "DEBUG"}}
SET_UPS = {"endpoint": {}, "no endpoint": {"meta": {"endpoint": "direct"}}}


@pytest.fixture(scope="module")
def copy_fault(tmp_path_factory):
    """The emulated driver fails the engine's copies while this file exists."""
    return tmp_path_factory.mktemp("driver") / "copy-fault"


@pytest.fixture(scope="module", params=["endpoint", pytest.param("no endpoint", marks=pytest.mark.search)])
def lab(request, copy_fault):
    engine = merge(RACING_ENGINE, LOGGED_PROMPTS)
    engine["env"]["KVTIERD_EMULATOR_COPY_FAULT"] = copy_fault
    with GuideLab(WITHOUT_GUARD, SET_UPS[request.param], engines=1, engine=engine) as running:
        yield running


def send(lab, **fields):
    body = json.dumps({"model": MODEL_NAME, "max_tokens": 1, "prompt": new_document(), **fields})
    url = f"http://127.0.0.1:{lab.ports['vllm1']}/v1/completions"
    request = urllib.request.Request(url, body.encode(), {"Content-Type": "application/json"})
    urllib.request.urlopen(request, timeout=120).close()


def test_request_ids_and_prompts_that_quote_errors_cause_nothing(lab):
    pid = lab.node.pid("engine-vllm1")
    shown = ""
    for error in QUOTED_ERRORS:
        for before in ("", "\n", "x" * 70_000):
            send(lab, request_id=f"{before}{error}\n")
        send(lab, prompt=f"{SECRET}\n{error} {SECRET}")
        shown += str(lab.node.status())
    for _ in range(20):  # the daemon reads the log meanwhile
        assert not ask(lab.gateway_port, new_document()).error

    log = lab.log_file("vllm1").read_text(errors="replace")
    assert all(f"Reqid: cmpl-{error}" in log for error in QUOTED_ERRORS)
    assert SECRET in log
    assert not lab.events("engine.loads-ignored")
    assert not lab.node.status().problems
    assert lab.node.pid("engine-vllm1") == pid
    assert SECRET not in shown + str(list(lab.node.client.events(last=1000)))


def test_a_failed_copy_is_healed(lab, reference, copy_fault):
    lab.node.stop_daemon(signal.SIGKILL)  # the next daemon must know the engine's tag
    lab.node.start_daemon()
    lab.wait_ready()
    meta_pid = lab.node.pid("meta-main")
    with Traffic(lab, reference) as traffic:
        traffic.new_share = 0
        traffic.wait_for_hits()
        copy_fault.touch()
        try:
            lab.wait_until(traffic.had_wrong_answer, "a failed copy gives a wrong answer")
        finally:
            copy_fault.unlink()
    lab.wait_until(lambda: lab.events("engine.loads-ignored"), "kvtierd reports the failed load")
    assert lab.node.pid("meta-main") == meta_pid

    # Without the endpoint there is no quarantine, and the operator runs the commands that the problem names.
    (problem,) = (text for text in lab.node.status().problems if "ignored a failed load" in text)
    by_hand = not any(unit.kind == "endpoint" for unit in lab.node.status().units)
    if by_hand:
        for command in re.findall(r"kvtierctl ([^,]+), then", problem):
            kvtierctl(lab.node, *command.split())
    lab.wait_until(lambda: lab.events("tier.healed"), "the caches are emptied")
    if by_hand:
        kvtierctl(lab.node, "start", "--all")
    lab.wait_ready()
    replies = traffic.ask_again()
    assert [reply.error for reply in replies if reply.error] == traffic.wrong(replies) == []
