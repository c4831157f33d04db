"""The driver of kvtierd's own gateway, whose server is ``kvtierd.gateway.relay``.

An upgrade leaves the running gateway alone, and a crashed one starts with the files that it had. So the names in the
configuration, in the list of workers and in the gateway's answers are a format, and stay.
"""

import json
import math
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from kvtierd.gateway.ranks import rank_id
from kvtierd.gateway.relay.metric_names import (
    HEALTH,
    ID_LABEL,
    IN_FLIGHT,
    LOST_HITS,
    QUEUE_TIMEOUT,
    RESPONSES,
    RETRIES,
    TEAM_COUNTS,
    name_team_metric,
)
from kvtierd.plan.engine import API_VERSION
from kvtierd.plan.gateway import GatewayContext, GatewayLaunch, GatewayObservation, Worker, WorkerState
from kvtierd.plan.model import FileSpec, HttpCall, StopPolicy
from kvtierd.plan.network.addresses import LOOPBACK
from kvtierd.plan.samples import read_samples

LAUNCHER = str(Path(__file__).with_name("run_smg.py"))


class RelayDriver:
    """The ``GatewayDriver`` that ``[gateway] plugin`` names by default."""

    name = "smg"
    api_version = API_VERSION

    def launch(self, context: GatewayContext) -> GatewayLaunch:
        """Returns the launcher's command and configuration file. Starts and writes nothing."""
        # The file must stay the launcher's only argument.
        config: dict[str, Any] = {
            "admin_key_file": context.admin_key_file,
            "api_key_file": context.settings.api_key_file,
            "options": _relay_options(context),
        }
        file = FileSpec(path=f"{context.conf_dir}/smg.json", content=json.dumps(config, indent=2) + "\n")
        return GatewayLaunch(
            # -I keeps the launcher's directory off sys.path, where its modules would hide others.
            argv=(context.own_python or context.python, "-I", "-u", LAUNCHER, file.path),
            files=(file,),
            health_path="/liveness",
            workers_call=HttpCall(method="GET", path="/workers", bearer_file=context.admin_key_file),
            restarts_in_place=True,
            stop=StopPolicy(timeout_seconds=30),
        )

    def render_workers(self, workers: Sequence[Worker]) -> str:
        """Returns the list of workers. Of several with one URL, only the last is kept."""
        entries = {worker.url: _list_entry(worker) for worker in workers}
        return json.dumps({"version": 1, "workers": list(entries.values())}, indent=2) + "\n"

    def read_workers(self, body: bytes) -> dict[str, WorkerState]:
        """Returns the workers by id. A rank behind an engine's address gets a rank's id. Raises ``ValueError``."""
        states: dict[str, WorkerState] = {}
        try:
            for worker in json.loads(body)["workers"]:
                name = worker["labels"][ID_LABEL]
                url, _, _ = worker["url"].partition("@")
                if worker.get("dp_rank") is not None:
                    name = rank_id(name, worker["dp_rank"])
                states[name] = WorkerState(
                    routable=worker["status"] == "ready", in_flight=worker.get("load"), url=url
                )
        except (KeyError, TypeError, AttributeError) as error:
            raise ValueError(f"not the gateway's list of workers: {error!r}") from None
        return states

    def observe(self, metrics_text: str) -> GatewayObservation:
        """Parses the relay's metrics. A missing series counts as 0. Raises ``ValueError`` if all are missing."""
        samples = read_samples(metrics_text, (RESPONSES, RETRIES, IN_FLIGHT, HEALTH, LOST_HITS))
        if not samples:
            raise ValueError("no metrics of the gateway")
        responses = Counter[str]()
        by_model: dict[str, Counter[str]] = defaultdict(Counter)
        for sample in samples.get(RESPONSES, ()):
            status = _response_status(sample.labels)
            responses[status] += int(sample.value)
            if model := sample.labels.get("model"):
                by_model[model][status] += int(sample.value)
        return GatewayObservation(
            requests=responses.total(),
            failed=sum(count for status, count in responses.items() if status.startswith("5")),
            rejected=responses["429"],
            retries=sum(int(sample.value) for sample in samples.get(RETRIES, ())),
            in_flight=sum(int(sample.value) for sample in samples.get(IN_FLIGHT, ())),
            healthy_workers=sum(sample.value == 1 for sample in samples.get(HEALTH, ())),
            responses=responses,
            model_responses=by_model,
            team_counts=_read_team_counts(metrics_text),
            lost_hits={each.labels.get("engine", ""): int(each.value) for each in samples.get(LOST_HITS, ())},
        )


def _read_team_counts(metrics_text: str) -> dict[tuple[str, str], dict[str, float]]:
    counts = {name_team_metric(count): count for count in TEAM_COUNTS}
    rows: dict[tuple[str, str], dict[str, float]] = defaultdict(dict)
    for metric, samples in read_samples(metrics_text, counts).items():
        for labels, value in samples:
            rows[labels.get("team", ""), labels.get("model", "")][counts[metric]] = value
    return rows


def _response_status(labels: Mapping[str, str]) -> str:
    """Returns the HTTP status in a sample's labels, but "429" for a timeout in the queue.

    Such a request gets 503, and counts like a request that found the queue full.
    """
    return "429" if labels.get("error_code") == QUEUE_TIMEOUT else labels.get("status_code", "")


def _list_entry(worker: Worker) -> dict[str, Any]:
    entry: dict[str, Any] = {"id": worker.id, "url": worker.url}
    if worker.role != "both":
        entry["worker_type"] = worker.role
    if worker.role == "prefill" and worker.bootstrap_port:
        entry["bootstrap_port"] = worker.bootstrap_port
    if worker.handover == "transfer-params":
        entry["kv_connector"] = "NixlConnector"  # this names the protocol, whichever connector speaks it
    return entry


def _relay_options(context: GatewayContext) -> dict[str, Any]:
    settings = context.settings
    return {
        "host": settings.host,
        "port": settings.port,
        "prometheus_host": LOOPBACK,
        "prometheus_port": context.metrics_port,
        "server_cert_path": settings.tls_cert_file,
        "server_key_path": settings.tls_key_file,
        "policy": settings.policy,
        "routing_key_override": settings.sticky_sessions,
        "dp_aware": settings.route_to_ranks,
        "pd_disaggregation": context.disaggregated,
        "discovery_file": context.workers_file,
        "model_aliases": context.aliases,
        "max_concurrent_requests": settings.max_requests,
        "queue_size": settings.queue_size,
        "queue_timeout_secs": math.ceil(settings.queue_timeout),
        "request_timeout_secs": math.ceil(settings.request_timeout),
        "max_payload_size": settings.max_body,
    }
