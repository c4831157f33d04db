"""kvtierctl apply --wait on a node whose clients use the real gateway."""

import contextlib
import json
import threading

import pytest

from kvtierd.cli import main
from kvtierd.errors import KvtierError
from kvtierd.workload.demo import DemoNode, free_ports
from kvtierd.workload.stream import complete
from tests.support.cluster_lab import ENGINE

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
    port, metrics_port = free_ports(2)
    gateway = f"\n[gateway]\nport = {port}\nmetrics_port = {metrics_port}\n"
    stop = threading.Event()

    def send():
        while not stop.wait(0.2):
            with contextlib.suppress(KvtierError):
                complete("127.0.0.1", port, model="refengine", prompt="one prefix " * 30, max_tokens=1)

    def apply(old, new, *options):
        node.settings.write_text(node.settings.read_text().replace(old, new))
        with pytest.raises(SystemExit) as ended:
            main(["apply", "--settings", str(node.settings), *WAIT, *options])
        return ended.value.code, capsys.readouterr().out

    def passed(output):
        return {check["name"] for check in json.loads(output)["checks"] if check["result"] == "pass"}

    with DemoNode(lambda _: None, pool="64MiB", engine=ENGINE, extra=gateway, orderly=False) as node:
        client = threading.Thread(target=send)
        client.start()
        try:
            code, output = apply("640KiB", "1MiB", "--json")
            assert (code, "gateway" in passed(output)) == (0, True), output
            assert [worker.state for worker in node.status().gateway.workers] == ["in"]
            code, output = apply("[gateway]", '[gateway]\npolicy = "round_robin"', "--json")
            assert (code, "gateway_failures" in passed(output)) == (0, True), output
            good = node.settings.read_text()
            code, output = apply('"1MiB"', '"1MiB", max-model-len = 64', "--rollback")
            print(output)
            assert (code, "verdict: bad" in output) == (1, True)
            assert (output.splitlines()[-1], node.settings.read_text()) == ("verdict: ready", good)
            complete("127.0.0.1", port, model="refengine", prompt="one prefix " * 30, max_tokens=1)
        finally:
            stop.set()
            client.join()
