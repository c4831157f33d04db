"""kvtierctl apply --wait on a node whose clients use the real gateway."""

import contextlib
import json
import threading

import psutil
import pytest

from kvtierd.cli import main
from kvtierd.errors import KvtierError
from kvtierd.tools.load.stream import complete
from tests.support.cluster_lab import ENGINE
from tests.support.gateway_lab import GATEWAY, GatewayNode

WAIT = [
    "--wait",
    "--window",
    "3",
    "--warmup",
    "15",
    "--min-requests",
    "2",
    "--max-ttft-ratio",
    "10",
    "--timeout",
    "60",
]


@pytest.mark.real
@pytest.mark.timeout(300)
def test_changes_of_the_engine_and_of_the_gateway(capsys):
    node = GatewayNode(engine=ENGINE, count=1)
    port = node.read_settings()["gateway"]["port"]
    stop = threading.Event()

    def send():
        while not stop.wait(0.2):
            with contextlib.suppress(KvtierError):
                complete("127.0.0.1", port, model="refengine", prompt="one prefix " * 30, max_tokens=1)

    def apply(change, *options):
        node.configure(change)
        with pytest.raises(SystemExit) as ended:
            main(["apply", "--settings", str(node.settings), *WAIT, *options])
        return ended.value.code, capsys.readouterr().out

    def passed(output):
        return {check["name"] for check in json.loads(output)["checks"] if check["result"] == "pass"}

    with node:
        client = threading.Thread(target=send)
        client.start()
        try:
            code, output = apply({"engine": {"ref": {"args": {"l1": "1MiB"}}}}, "--json")
            assert (code, "gateway" in passed(output)) == (0, True), output
            assert [worker.state for worker in node.status().gateway.workers] == ["in"]
            code, output = apply({"gateway": {"policy": "round_robin"}}, "--json")
            assert (code, "gateway_failures" in passed(output)) == (0, True), output
            good = node.settings.read_text()
            code, output = apply({"engine": {"ref": {"args": {"max-model-len": 64}}}}, "--rollback")
            print(output)
            assert (code, "verdict: bad" in output) == (1, True)
            assert output.splitlines()[-1].startswith("the rollback is finished")
            assert node.settings.read_text() == good
            complete("127.0.0.1", port, model="refengine", prompt="one prefix " * 30, max_tokens=1)
        finally:
            stop.set()
            client.join()


@pytest.mark.real
@pytest.mark.timeout(300)
def test_a_gateway_that_fails_to_restart_or_is_left_to_nobody_is_taken_back_before_the_timeout():
    with GatewayNode(engine=ENGINE, count=1) as node:
        good = node.settings.read_text()
        node.configure({"gateway": {"api_key_file": str(node.directory / "missing.key")}})
        for verb in (["plan"], ["apply", "--dry-run"], ["apply"]):
            refused = node.kvtierctl(*verb)
            assert (refused.returncode, "missing.key does not exist" in refused.stdout + refused.stderr) == (
                1,
                True,
            )
        node.settings.write_text(good)

        # With so small a stack, no new server of the launcher starts.
        psutil.Process(node.pid(GATEWAY)).rlimit(psutil.RLIMIT_STACK, (8192, psutil.RLIM_INFINITY))
        mistakes = [
            ({"policy": "round_robin"}, "keeps its old settings"),
            ({"nodes": ["other"]}, "was removed"),
        ]
        for gateway, why in mistakes:
            node.configure({"gateway": gateway})
            done = node.kvtierctl(
                "apply", "--wait", "--rollback", "--window", "0", "--timeout", "90", "--json"
            )
            report = json.loads(done.stdout)
            assert (report["verdict"], why in report["why"]) == ("bad", True), report
            assert report["rollback"]["verdict"] in {"ready", "unchanged"}, report
            assert node.settings.read_text() == good
