"""The blocking client of the control service: deadlines and errors. Its methods are generated from control.proto."""

import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Self

import grpc

from kvtierd.base.deadline import LONGEST_WAIT_SECONDS
from kvtierd.base.releases import judge_releases
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.control.v1 import control_pb2_grpc
from kvtierd.control.v1.client_methods import ClientMethods
from kvtierd.control.wire import CHANNEL_OPTIONS, unpack_error
from kvtierd.errors import DaemonUnreachableError, KvtierError

CALL_SECONDS = 5.0
STREAM_SECONDS = 30.0  # unless the request says to follow
# Deadlines of the RPCs that need more than CALL_SECONDS. The request's longest wait is added.
SLOW_CALL_SECONDS = {
    "Reload": 600.0,  # hundreds of GiB of hugepages take minutes
    "PreviewApply": 600.0,
    "PreviewRollback": 600.0,
    "SaveHistory": 30.0,  # it waits for the disk
    "ResetPolicy": 300.0,
    "SwitchL3": 120.0,  # the pool is drained, and the engine joins or leaves it after the wait
    "FlushEngine": 60.0,
    "Purge": 660.0,  # it goes on for as long as it makes progress
    "Promote": 30.0,
    "ClusterStatus": 15.0,
    "Maintenance": 60.0,  # it calls all peers twice
    "ClusterEngines": 10.0,
    # These three may first quiesce the MetaService.
    "ControlUnit": 60.0,
    "StopAll": 60.0,
    "Switchover": 60.0,
}
DRAIN_STOP_SECONDS = 90.0  # for the stop that follows a drain


class ControlClient(ClientMethods):
    """Calls the kvtierd that listens at ``path``. Use as a context manager.

    ``call_seconds`` is the deadline of quick calls. A failed call raises ``KvtierError``. With ``checks_release``,
    so does each call to a daemon whose release is too old.
    """

    def __init__(
        self, path: Path, *, call_seconds: float = CALL_SECONDS, checks_release: bool = False
    ) -> None:
        self._must_check_release = checks_release
        self._path = path
        self._call_seconds = call_seconds
        self._channel = grpc.insecure_channel(f"unix:{path}", options=CHANNEL_OPTIONS)
        self._stub = control_pb2_grpc.ControlStub(self._channel)  # type: ignore[no-untyped-call]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._channel.close()

    def _call(self, rpc: str, request: Any) -> Any:
        """Calls a unary RPC with its deadline plus the request's wait, and returns the reply. Raises ``KvtierError``."""
        return self._send(rpc, request, self._deadline_seconds(rpc, request))

    def _deadline_seconds(self, rpc: str, request: Any) -> float:
        """Returns the RPC's deadline plus the request's wait."""
        seconds = SLOW_CALL_SECONDS.get(rpc, self._call_seconds)
        if isinstance(request, pb.ControlUnitRequest) and request.action == request.ACTION_DRAIN:
            seconds = DRAIN_STOP_SECONDS
        seconds += max(0.0, getattr(request, "wait_seconds", 0.0), getattr(request, "max_wait_seconds", 0.0))
        if getattr(request, "follows_starts", False):
            seconds += LONGEST_WAIT_SECONDS
        return seconds

    def _send(self, rpc: str, request: Any, seconds: float) -> Any:
        """Calls a unary RPC with this deadline, and returns the reply. Raises ``KvtierError``."""
        try:
            self._check_release(seconds)
            return getattr(self._stub, rpc)(request, timeout=seconds)
        except grpc.RpcError as error:
            raise self._translate_error(error, seconds) from None

    def _stream(self, rpc: str, request: Any) -> Iterator[Any]:
        """Yields the replies of a streaming RPC, without a deadline if it follows. Raises ``KvtierError``."""
        has_signs_of_life = rpc == "ApplyAndJudge"
        seconds = None if has_signs_of_life or getattr(request, "follow", False) else STREAM_SECONDS
        try:
            self._check_release(STREAM_SECONDS)
            call = getattr(self._stub, rpc)(request, timeout=seconds)
            yield from _until_silent(call) if has_signs_of_life else call
        except grpc.RpcError as error:
            raise self._translate_error(error, STREAM_SECONDS) from None

    def _check_release(self, seconds: float) -> None:
        """Asks for the daemon's version until that has passed once. Raises ``upgrade.too-old`` or ``grpc.RpcError``."""
        if not self._must_check_release:
            return
        version = self._stub.Version(pb.VersionRequest(), timeout=seconds).version
        if refusal := judge_releases({"this host's daemon": version}):
            raise KvtierError(refusal.message, why=refusal.cause, hint=refusal.hint, code=refusal.code)
        self._must_check_release = False

    def _translate_error(self, error: Any, seconds: float) -> KvtierError:
        """Returns the error that the daemon has sent, or else an error that explains the gRPC status.

        ``seconds`` is the call's deadline, and only appears in the message of a timeout.
        """
        if (sent := unpack_error(error.trailing_metadata())) is not None:
            return sent
        if error.code() == grpc.StatusCode.UNAVAILABLE:
            return self._unreachable_error(error)
        if error.code() in {grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.CANCELLED}:
            return DaemonUnreachableError(
                f"kvtierd did not answer on {self._path} within {seconds:.0f} s", hint="see kvtierd's log"
            )
        if error.code() == grpc.StatusCode.UNIMPLEMENTED:
            return KvtierError(
                "the kvtierd that runs does not know this request; nothing was changed",
                why="it is older than this kvtierctl",
                hint="systemctl restart kvtierd starts the installed version; it reads the settings as reload does",
                code="control.unsupported",
            )
        return KvtierError(f"kvtierd answered {error.code().name}: {error.details()}")

    def _unreachable_error(self, error: Any) -> DaemonUnreachableError:
        """Returns an error that says whether the daemon ended, access is denied, or the socket is missing or dead."""
        details = str(error.details())
        if "failed to connect" not in details:
            return DaemonUnreachableError(
                "kvtierd ended before it had answered; what it had begun may be unfinished",
                hint="systemctl status kvtierd says why it ended; when it runs again, check kvtierctl status",
            )
        if "Permission denied" in details:
            return DaemonUnreachableError(
                f"this user may not use the control socket {self._path}",
                why="Permission denied",
                hint="be root, or a member of the group kvtierd",
            )
        if not self._path.exists():
            return DaemonUnreachableError(
                f"no kvtierd runs here: there is no control socket at {self._path}",
                hint="systemctl start kvtierd; or name its settings: kvtierctl --settings FILE",
            )
        return DaemonUnreachableError(
            f"no kvtierd answers at {self._path}",
            why=details.rpartition("error:")[2].strip(),
            hint="systemctl status kvtierd says whether it has ended, and why; its units run on without it",
        )


def _until_silent(call: Any) -> Iterator[Any]:
    """Yields the replies of a call, and cancels the call if one takes ``STREAM_SECONDS`` or the caller gives up."""
    try:
        while True:
            timer = threading.Timer(STREAM_SECONDS, call.cancel)
            timer.daemon = True
            timer.start()
            try:
                reply = next(call, None)
            finally:
                timer.cancel()
            if reply is None:
                return
            yield reply
    finally:
        call.cancel()
