"""The gateway's own errors, in the form that the clients of OpenAI and Anthropic read. Pure."""

import json


class RefusalError(Exception):
    """The gateway answers the request itself. ``code`` goes into the log and the metrics too."""

    def __init__(self, status: int, code: str, message: str) -> None:
        super().__init__(message)
        self.status = status
        self.code = code

    @property
    def headers(self) -> list[tuple[str, str]]:
        retry = [("Retry-After", "5")] if self.status in {429, 503} else []
        return [("Content-Type", "application/json"), *retry]

    @property
    def body(self) -> bytes:
        kind = "invalid_request_error" if self.status < 500 else "server_error"
        error = {"type": kind, "code": self.code, "message": str(self)}
        return json.dumps({"type": "error", "error": error}).encode()

    @property
    def event(self) -> bytes:
        """The error as the last event of a stream. Its first line ends an event that was left open."""
        return b"\nevent: error\ndata: %b\n\n" % self.body
