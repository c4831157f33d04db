"""The gateway driver for SMG (PyPI ``smg``). ``run_smg.py`` starts it behind the relay, with the options chosen here.

SMG is pinned to one minor version, because the relay relies on what it writes into a request.
"""

from __future__ import annotations

import json
import math
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import quote

from kvtierd.gateway.ranks import rank_id
from kvtierd.plan.engine import API_VERSION
from kvtierd.plan.gateway import GatewayContext, GatewayLaunch, GatewayObservation, Worker, WorkerState
from kvtierd.plan.model import FileSpec, HttpCall, StopPolicy
from kvtierd.plan.network.addresses import LOOPBACK
from kvtierd.plan.samples import read_samples

LAUNCHER = str(Path(__file__).with_name("run_smg.py"))
# The label under which SMG reports the id from our list. The field "id" in its answer is SMG's own, which a removal
# needs.
_ID_LABEL = "smg.ai/discovery-id"
_CONTROL_PATHS = ("/workers", "/liveness", "/readiness", "/health")
RESPONSES_METRIC = "smg_http_responses_total"
_RETRIES = "smg_worker_retries_total"
_IN_FLIGHT = "smg_admission_inflight"
_HEALTH = "smg_worker_health"
_METRICS = (RESPONSES_METRIC, _RETRIES, _IN_FLIGHT, _HEALTH)


class SmgDriver:
    """A ``GatewayDriver`` that uses SMG's file discovery."""

    name = "smg"
    api_version = API_VERSION

    def launch(self, context: GatewayContext) -> GatewayLaunch:
        """Returns the launcher's command and configuration file. Starts and writes nothing."""
        # The relay reads these keys and several of the options by name. The file must stay its only argument.
        config: dict[str, Any] = {
            "admin_key_file": context.admin_key_file,
            "api_key_file": context.settings.api_key_file,
            "options": _router_options(context),
        }
        if context.settings.python:
            config["python"] = context.settings.python
        file = FileSpec(path=f"{context.conf_dir}/smg.json", content=json.dumps(config, indent=2) + "\n")
        return GatewayLaunch(
            # -I keeps the launcher's directory off sys.path, where this module would hide the package smg.
            argv=(context.own_python or context.python, "-I", "-u", LAUNCHER, file.path),
            files=(file,),
            health_path="/liveness",
            workers_call=HttpCall(method="GET", path="/workers", bearer_file=context.admin_key_file),
            restarts_in_place=True,
            stop=StopPolicy(timeout_seconds=30),
        )

    def render_workers(self, workers: Sequence[Worker]) -> str:
        """Returns SMG's discovery file. Of several workers with one URL, only the last is kept."""
        # SMG rejects the whole file if an address occurs twice.
        entries = {worker.url: _discovery_entry(worker) for worker in workers}
        return json.dumps({"version": 1, "workers": list(entries.values())}, indent=2) + "\n"

    def read_workers(self, body: bytes) -> dict[str, WorkerState]:
        """Returns SMG's workers by kvtierd's id, or by URL if a worker has no such id.

        A rank that SMG has found behind an engine's address gets that address and a rank's id.
        A worker whose name is taken goes by SMG's own id. Raises ``ValueError`` if the body is not SMG's list.
        """
        states: dict[str, WorkerState] = {}
        try:
            for worker in json.loads(body)["workers"]:
                name = worker.get("labels", {}).get(_ID_LABEL, worker["url"])
                if worker.get("dp_rank") is not None:
                    name = rank_id(name, worker["dp_rank"])
                removal = HttpCall(
                    method="DELETE", path=f"/workers/{quote(worker['id'], safe='')}", ok=(200, 202)
                )
                # Whoever adds a worker chooses its labels, and must not hide it behind another's.
                states[worker["id"] if name in states else name] = WorkerState(
                    routable=worker["status"] == "ready",
                    in_flight=worker.get("load"),
                    url=worker.get("dp_base_url") or worker["url"],
                    removal=removal,
                )
        except (KeyError, TypeError, AttributeError) as error:
            raise ValueError(f"not SMG's list of workers: {error!r}") from None
        return states

    def observe(self, metrics_text: str) -> GatewayObservation:
        """Parses SMG's metrics, leaving out the responses to health checks and to ``/workers``.

        A missing series counts as 0. Raises ``ValueError`` if all series are missing.
        """
        samples = read_samples(metrics_text, _METRICS)
        if not samples:
            raise ValueError("no metrics of SMG")
        # SMG creates a series at its first use, so a missing one is zero.
        responses = Counter[str]()
        by_model: dict[str, Counter[str]] = defaultdict(Counter)
        for sample in samples.get(RESPONSES_METRIC, ()):
            if sample.labels.get("path", "").startswith(_CONTROL_PATHS):
                continue
            status = _response_status(sample.labels)
            responses[status] += int(sample.value)
            if model := sample.labels.get("model"):
                by_model[model][status] += int(sample.value)
        counts_by_model = all("model" in sample.labels for sample in samples.get(RESPONSES_METRIC, ()))
        return GatewayObservation(
            requests=responses.total(),
            failed=sum(count for status, count in responses.items() if status.startswith("5")),
            rejected=responses["429"],
            retries=sum(int(sample.value) for sample in samples.get(_RETRIES, ())),
            in_flight=sum(int(sample.value) for sample in samples.get(_IN_FLIGHT, ())),
            healthy_workers=sum(sample.value == 1 for sample in samples.get(_HEALTH, ())),
            responses=responses,
            model_responses=by_model if counts_by_model else None,
        )


def _response_status(labels: Mapping[str, str]) -> str:
    """Returns the HTTP status in a sample's labels, but "429" for a timeout in the queue.

    Such a request gets 503, and counts like a request that found the queue full.
    """
    return "429" if labels.get("error_code") == "admission_queue_timeout" else labels.get("status_code", "")


def _discovery_entry(worker: Worker) -> dict[str, Any]:
    """Returns a worker's entry in SMG's list. It names no model, since SMG asks the engine for the name that it serves."""
    entry: dict[str, Any] = {"id": worker.id, "url": worker.url}
    if worker.role != "both":
        entry["worker_type"] = worker.role
    if worker.role == "prefill" and worker.bootstrap_port:
        entry["bootstrap_port"] = worker.bootstrap_port
    if worker.handover == "transfer-params":
        entry["kv_connector"] = (
            "NixlConnector"  # SMG knows the protocol by this name, whichever connector speaks it
        )
    return entry


def _router_options(context: GatewayContext) -> dict[str, Any]:
    """Returns SMG's options, as fields of its ``RouterArgs``."""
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
        # For SGLang. It is left out while off, so that the digest of a running gateway stays the same.
        **({"dp_aware": True} if settings.route_to_ranks else {}),
        "pd_disaggregation": context.disaggregated,
        "enable_igw": True,  # discovery requires it
        "discovery_provider": "file",
        "discovery_file": context.workers_file,
        # With SMG's defaults, a worker that missed one check is out for 30 s to 2 min.
        "discovery_check_interval_secs": 1,
        "worker_startup_check_interval": 1,
        "health_check_interval_secs": 5,
        "health_success_threshold": 1,
        "cb_timeout_duration_secs": 5,
        "cb_failure_threshold": 10,
        # SGLang's /health waits for up to 20 s in a long step. kvtierd takes dead and hung engines out itself.
        "health_check_timeout_secs": 30,
        "health_failure_threshold": 3,
        "retry_max_retries": 2,  # attempts: a prompt that crashes an engine must not reach all of them
        # It would move prefixes and sessions off an engine with 8 waiting requests or 80 % of its KV cache in use.
        "worker_overload_protection": False,
        "idle_connection_timeout_secs": 90,
        "model_aliases": context.aliases,
        "max_concurrent_requests": settings.max_requests,
        "queue_size": settings.queue_size,
        "queue_timeout_secs": math.ceil(settings.queue_timeout),
        "request_timeout_secs": math.ceil(settings.request_timeout),
        "shutdown_grace_period_secs": math.ceil(settings.request_timeout),
        "max_payload_size": settings.max_body,
        "disable_tokenizer_autoload": True,  # it would download from a model hub
        "history_backend": "none",  # keeps no prompts
        "log_level": "warn",
        "log_json": True,  # its text format always has colour codes
    }
