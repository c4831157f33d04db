"""The client for ``--node``: the local daemon forwards each call to the named node."""

import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any

from kvtierd.control.client import ControlClient
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.control.wire import parse_message, restore_error
from kvtierd.errors import KvtierError

FORWARD_SECONDS = 3.0  # more for the local daemon, so that it can say which node has not answered
_METHODS = pb.DESCRIPTOR.services_by_name["Control"].methods_by_name


class NodeClient(ControlClient):
    """Calls the kvtierd of ``node`` through the one that listens at ``path``.

    Args:
        user: Who gives the orders, for the events of that node.
        on_outcome: Is told after each call whether its reply or error has come from that node.
    """

    def __init__(self, path: Path, node: str, user: str, on_outcome: Callable[[bool], None]) -> None:
        super().__init__(path)
        self._node = node
        self._user = user
        self._on_outcome = on_outcome
        self._command_id = uuid.uuid4().hex

    def _call(self, rpc: str, request: Any) -> Any:
        """Has the call forwarded, and returns the node's reply. Raises ``KvtierError``."""
        seconds = self._deadline_seconds(rpc, request)
        envelope = pb.ForwardRequest(
            node=self._node,
            rpc=rpc,
            request=request.SerializeToString(),
            timeout_seconds=seconds,
            user=self._user,
            command_id=self._command_id,
        )
        try:
            answer = self._send("Forward", envelope, seconds + FORWARD_SECONDS)
        except KvtierError:
            self._on_outcome(False)
            raise
        self._on_outcome(True)
        if answer.code:
            raise restore_error(answer.code, answer.problem, answer.why, answer.hint)
        return parse_message(_METHODS[rpc].output_type, answer.reply)
