"""The gateway driver protocol and its value types. Part of the plugin API (hook ``kvtierd_gateway_drivers``)."""

from collections.abc import Sequence
from typing import Protocol

from pydantic import Field

from kvtierd.plan.model import FileSpec, GatewayPlan, HttpCall, Note, Refusal, StopPolicy, Worker
from kvtierd.plan.record import Record
from kvtierd.settings import GatewaySettings

__all__ = [
    "GatewayContext",
    "GatewayDriver",
    "GatewayLaunch",
    "GatewayObservation",
    "GatewayPlan",
    "Worker",
    "WorkerState",
]

MAX_SERVED_NAME_CHARS = 256


class GatewayContext(Record):
    """Everything a driver may use to launch the gateway. All paths are absolute.

    Attributes:
        python: ``[gateway] python``, else kvtierd's interpreter.
        own_python: kvtierd's interpreter.
        metrics_port: Where it must serve ``/metrics``, on 127.0.0.1.
        conf_dir: For the driver's files; the gateway cannot write there.
        workers_file: Replaced atomically with the text of ``render_workers``; on a full disk it is overwritten. It may
            not exist at the start.
        admin_key_file: Holds a generated key that must guard the control plane.
        disaggregated: The workers have the roles prefill and decode; otherwise all have the role both.
        aliases: Further names of models -> their ``Worker.served_name``.
    """

    settings: GatewaySettings
    python: str
    metrics_port: int
    conf_dir: str
    workers_file: str
    admin_key_file: str
    own_python: str = ""
    disaggregated: bool = False
    aliases: dict[str, str] = Field(default_factory=dict)


class GatewayLaunch(Record):
    """How to run the gateway. No field may contain a key.

    Attributes:
        env: In addition to ``PATH`` and ``LANG``.
        health_path: Answers a GET with 200 while the gateway works, without a key and also without workers.
        workers_call: Lists its workers, for ``read_workers``.
        restarts_in_place: Its main process takes a new command line while it runs (``kvtierd.units.in_place``).
    """

    argv: tuple[str, ...] = Field(min_length=1)
    env: dict[str, str] = Field(default_factory=dict)
    files: tuple[FileSpec, ...] = ()
    health_path: str
    workers_call: HttpCall
    restarts_in_place: bool = False
    stop: StopPolicy = StopPolicy()
    notes: tuple[Note, ...] = ()
    refusals: tuple[Refusal, ...] = ()


class WorkerState(Record):
    """A worker as the gateway sees it.

    Attributes:
        routable: Whether it gets new requests.
        in_flight: How many it has; ``None`` is unknown.
        url: Its address, if the gateway tells it.
        removal: The call that removes it, which kvtierd makes for a worker that it did not list.
    """

    routable: bool
    in_flight: int | None = None
    url: str = ""
    removal: HttpCall | None = None


class GatewayObservation(Record):
    """A gateway's metrics. Counters cover clients' requests since its start. ``None`` is unknown.

    ``rejected`` found the queue full or waited in it too long, ``failed`` got any other 5xx status; both
    are included in ``requests``.

    Attributes:
        responses: ``requests`` by HTTP status, such as "200" or "4xx".
        model_responses: Those of them for which the gateway knows the model, by its served name.
        model_requests: The requests that have arrived for each model. They tell whose the other server errors are.
        team_counts: By team and model, the counts that ``kvtierd_team_*`` exports, such as "prompt_tokens".
        lost_hits: By ``NODE/ENGINE``, how many expected hits it has lacked in a row.
    """

    requests: int | None = None
    failed: int | None = None
    rejected: int | None = None
    retries: int | None = None
    in_flight: int | None = None
    healthy_workers: int | None = None
    responses: dict[str, int] | None = None
    model_responses: dict[str, dict[str, int]] | None = None
    model_requests: dict[str, int] | None = None
    team_counts: dict[tuple[str, str], dict[str, float]] = Field(default_factory=dict)
    lost_hits: dict[str, int] = Field(default_factory=dict)


class GatewayDriver(Protocol):
    """One kind of gateway. All methods are pure and fast."""

    name: str
    api_version: int

    def launch(self, context: GatewayContext) -> GatewayLaunch:
        """Returns how to run the gateway. Exit status 78 means that a restart cannot help."""
        ...

    def render_workers(self, workers: Sequence[Worker]) -> str:
        """Returns the content of the workers file."""
        ...

    def read_workers(self, body: bytes) -> dict[str, WorkerState]:
        """Parses the answer to ``workers_call`` into states by ``Worker.id``. Raises ValueError if it is unreadable."""
        ...

    def observe(self, metrics_text: str) -> GatewayObservation:
        """Reads one scrape (Prometheus text format). Raises ValueError on a body it cannot read."""
        ...
