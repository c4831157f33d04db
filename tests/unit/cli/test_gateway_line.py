"""The gateway's line in kvtierctl status counts the engines of all nodes, or says that it does not."""

import pytest

from kvtierd.cli.console import Console
from kvtierd.cli.status_text import render
from kvtierd.control.v1 import control_pb2 as pb

CHAT = {"model": "chat", "role": "both", "routed": 2, "engines": 3}
CODE = {"model": "code", "role": "both", "routed": 1, "engines": 1}


@pytest.mark.parametrize(
    ("node", "counts", "said"),
    [
        ("n1", [], "1 of 1 engine"),
        ("n2", [], "1 of 1 engine of this node"),
        ("n2", [CHAT], "2 of 3 engines"),
        ("n2", [CHAT, CODE], "3 of 4 engines: chat 2 of 3, code 1 of 1"),
    ],
)
def test_the_count(capsys, node, counts, said):
    worker = pb.GatewayWorker(node=node, unit="kvtier-engine-a", state="in", model="chat", role="both")
    gateway = pb.Gateway(name="main", nodes=["n1"], workers=[worker], counts=counts)
    Console().print(render(pb.StatusReply(node=node, gateway=gateway)))
    assert " ".join(capsys.readouterr().out.split()).endswith(f"gateway-main on n1 routes to {said}")
