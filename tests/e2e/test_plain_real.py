"""The two ways back to the plain set-up, with the real MemCache: the drop-in, and the scripts without a daemon."""

import contextlib
import os
import shutil
import signal
import subprocess
import urllib.request

import pytest

from kvtierd.pool.state_machine import LOST_ROLE_REMEDY
from kvtierd.tools.load.stream import complete
from tests.support.nodes import RealNode
from tests.support.waiting import LONGEST_SECONDS, wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(300)]

ENGINE = {"engine": {"ref": {"args": {"preset": "tiny", "l3-call-limit": "60s"}}}}


def succeed(node, *words):
    done = node.kvtierctl(*words)
    assert done.returncode == 0, done.stdout + done.stderr


def wait_ready_without_endpoint(node):
    """Follows the advice of ``status`` while MemCache has lost a role report, which only the endpoint mends by itself."""

    def is_settled(status):
        return status.tier_state == "joinable" or LOST_ROLE_REMEDY in status.tier_reasons

    wait_until(lambda: node.unit("meta-main").state == "ready", what="the MetaService to answer")
    while node.wait_for("the clients' roles", is_settled).tier_state != "joinable":
        succeed(node, "restart", "meta")
    node.wait_ready()


@pytest.mark.cluster
def test_with_the_drop_in_a_crashed_unit_returns_and_a_silent_metaservice_is_left_alone():
    # Both killers are made quick, so that the test need not wait for their defaults.
    with RealNode(ENGINE, {"meta": {"kill_silent_after": "2s"}, "policy": {"meta_hung": "5s"}}) as node:

        def wait_until_replaced(name, signal_number):
            pid = node.pid(name)
            assert pid
            os.kill(pid, signal_number)
            wait_until(lambda: node.pid(name) not in {0, pid}, what=f"a new {name}")
            node.wait_ready()

        wait_until_replaced("meta-main", signal.SIGSTOP)  # the control
        succeed(node, "plan", "--scripts", str(node.directory / "plain"))  # its own units are no obstacle

        engine_pid = node.pid("engine-ref")
        (node.directory / "conf.d").mkdir(exist_ok=True)
        shutil.copy("examples/drop-ins/zz-plain.toml", node.directory / "conf.d")
        old_meta_pid = node.pid("meta-main")
        succeed(node, "apply")
        wait_until(lambda: node.pid("meta-main") not in {0, old_meta_pid}, what="the MetaService's restart")
        wait_ready_without_endpoint(node)
        assert (node.pid("endpoint-main"), node.pid("engine-ref")) == (0, engine_pid)
        succeed(node, "verify", "ref", "--yes")
        wait_until_replaced("engine-ref", signal.SIGKILL)

        meta_pid = node.pid("meta-main")
        assert meta_pid
        os.kill(meta_pid, signal.SIGSTOP)
        stopped_at = node.status().at
        wait_until(lambda: node.unit("meta-main").state == "degraded", what="the silence to be noticed")
        wait_until(
            lambda: node.status().at > stopped_at + 8, what="both limits to pass", max_poll_seconds=0.5
        )
        assert (node.unit("meta-main").state, node.pid("meta-main")) == ("degraded", meta_pid)
        os.kill(meta_pid, signal.SIGCONT)
        wait_until(lambda: node.unit("meta-main").state == "ready", what="the MetaService to answer")
        assert node.pid("meta-main") == meta_pid


def answers(port):
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/health", timeout=5):
            return True
    except OSError:
        return False


@contextlib.contextmanager
def run_script(script, is_ready, env):
    """Runs a script for the time of the block, and stops it as the README says."""
    log = script.with_suffix(".log")
    with (
        log.open("w") as output,
        subprocess.Popen([script], env=env, stdout=output, stderr=output) as process,
    ):
        try:
            wait_until(lambda: process.poll() is not None or is_ready(log.read_text()), what=log.read_text)
            assert process.poll() is None, log.read_text()
            yield
            process.terminate()
            process.wait(LONGEST_SECONDS)
        finally:
            process.kill()


def test_the_scripts_serve_a_hit_from_the_pool_without_a_daemon(tmp_path):
    scripts = tmp_path / "plain set-up"
    without_l1 = {"engine": {"ref": {"args": {"prefix-cache": "off"}}}}
    with contextlib.closing(RealNode(ENGINE, without_l1)) as node:  # only for its settings
        succeed(node, "plan", "--scripts", str(scripts))
        metrics_port = node.read_settings()["meta"]["metrics_port"]
    # The reference engine is a part of this project; MemCache's processes must do without it.
    (tmp_path / "kvtierd.py").write_text("raise ImportError('kvtierd is not installed')\n")
    without_kvtierd = {"PYTHONPATH": str(tmp_path)}

    def ask():
        prompt = "the parties to this agreement " * 12
        answer = complete("127.0.0.1", node.engine_port, model="refengine", prompt=prompt, max_tokens=16)
        return answer.text, answer.usage["kvtier"]["l3_tokens"] > 0

    with (
        run_script(scripts / "meta.sh", lambda _: answers(metrics_port), without_kvtierd),
        run_script(scripts / "pool-0.sh", lambda log: "kvtierd-pool ready" in log, without_kvtierd),
        run_script(scripts / "engine-ref.sh", lambda _: answers(node.engine_port), {}),
    ):
        text, is_hit = ask()
        assert not is_hit
        assert wait_until(lambda: (answer := ask())[1] and answer[0], what="a hit from the pool") == text
