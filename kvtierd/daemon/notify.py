"""Sets up the daemon's logging and sends its notifications to systemd."""

import logging
import math
import os
import sys
from collections.abc import Callable
from typing import Literal

import sdnotify
import structlog

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.sanitize import sanitize, sanitize_lines
from kvtierd.base.secrets.redact import redact

LogFormat = Literal["auto", "json", "console"]
# What every record of the standard library has. Its other attributes come from ``extra``.
_RECORD_ATTRIBUTES = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime"}


def configure_logging(level: str, form: LogFormat) -> None:
    """Sets up structlog and ``logging`` to write one line an event to stderr, as JSON or for a terminal.

    Under journald, which adds its own time stamps, the lines have none. Whatever ``level`` is, other libraries log
    nothing below a warning.
    """
    console = form == "console" or (form == "auto" and sys.stderr.isatty())
    # They run in this order: ``_mask_traceback`` needs the text that ``format_exc_info`` makes, and the
    # renderer must be last.
    processors: list[structlog.typing.Processor] = [
        structlog.contextvars.merge_contextvars,
        structlog.processors.add_log_level,
        structlog.processors.format_exc_info,
        _mask_traceback,
    ]
    if not os.environ.get("JOURNAL_STREAM"):
        processors.append(structlog.processors.TimeStamper(fmt="iso", utc=True))
    if console:
        processors.append(_escape_fields)
        processors.append(structlog.dev.ConsoleRenderer(colors=sys.stderr.isatty()))
    else:
        processors.append(structlog.processors.JSONRenderer(sort_keys=True))
    level_number = getattr(logging, level.upper())
    structlog.configure(
        processors=processors,
        wrapper_class=structlog.make_filtering_bound_logger(level_number),
        logger_factory=structlog.PrintLoggerFactory(sys.stderr),
        cache_logger_on_first_use=True,
    )
    # Other libraries log each request and connection below the level of a warning.
    logging.basicConfig(handlers=[_StructlogHandler()], level=max(level_number, logging.WARNING), force=True)
    logging.getLogger("kvtierd").setLevel(level_number)


class _StructlogHandler(logging.Handler):
    """Passes the standard library's records on to structlog, with secrets masked.

    A record's ``extra`` becomes its fields. An ``event`` among them takes the place of its message.
    """

    def emit(self, record: logging.LogRecord) -> None:
        try:
            fields = {name: value for name, value in vars(record).items() if name not in _RECORD_ATTRIBUTES}
            fields.setdefault("event", record.getMessage())
            fields["logger"] = record.name
            structlog.get_logger().log(record.levelno, exc_info=record.exc_info, **redact(fields))
        except Exception:  # noqa: BLE001 - a log call must not fail in the code that made it
            self.handleError(record)


def _mask_traceback(_: object, __: str, event: structlog.typing.EventDict) -> structlog.typing.EventDict:
    """Masks the secrets in the log event's traceback, and returns the event."""
    if "exception" in event:
        event["exception"] = redact(event["exception"])
    return event


def _escape_fields(_: object, __: str, event: structlog.typing.EventDict) -> structlog.typing.EventDict:
    """Escapes log fields for a terminal: they can contain text from units and peers."""
    escapers = {"exception": sanitize_lines, "stack": sanitize_lines}
    return {
        key: escapers.get(key, sanitize)(value) if isinstance(value, str) else value
        for key, value in event.items()
    }


class ServiceManager:
    """sd_notify: ready, status, watchdog, stopping. Without systemd every call does nothing.

    The variables are taken out of the environment, so that no child process can notify on our behalf.
    """

    def __init__(self, now: Callable[[], float] = monotonic_seconds) -> None:
        self._now = now
        self._pinged_at = -math.inf
        self._status = ""
        # It reads NOTIFY_SOCKET here, so it must be made before that variable is removed below.
        self._notifier = sdnotify.SystemdNotifier()
        usec = os.environ.get("WATCHDOG_USEC", "")
        for_us = os.environ.get("WATCHDOG_PID", "") in {"", str(os.getpid())}
        self.watchdog_seconds = int(usec) / 1_000_000 if usec.isdecimal() and for_us else None
        # A ping can be one pause of the loop late, and is then still within the half that systemd advises.
        self.ping_seconds = self.watchdog_seconds / 4 if self.watchdog_seconds else math.inf
        for name in ("NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID"):
            os.environ.pop(name, None)

    def notify_ready(self) -> None:
        """Tells systemd that the daemon answers on its control socket."""
        self._notifier.notify("READY=1")

    def set_status(self, text: str) -> None:
        """Sets the line that ``systemctl status`` shows."""
        if text != self._status:
            self._status = text
            self._notifier.notify(f"STATUS={text}")

    def ping_watchdog(self) -> None:
        """Pings the watchdog, if there is one and a ping is due. Call it only after supervision has worked."""
        if self.watchdog_seconds and self._now() - self._pinged_at >= self.ping_seconds:
            self._pinged_at = self._now()
            self._notifier.notify("WATCHDOG=1")

    def notify_reloading(self, monotonic_seconds: float) -> None:
        """Tells systemd that a reload has begun; ``notify_ready`` ends it."""
        self._notifier.notify(f"RELOADING=1\nMONOTONIC_USEC={int(monotonic_seconds * 1_000_000)}")

    def notify_stopping(self) -> None:
        """Tells systemd that the daemon is about to end."""
        self._notifier.notify("STOPPING=1")
