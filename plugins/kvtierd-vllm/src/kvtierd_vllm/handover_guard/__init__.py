"""The handover guard: a vLLM plugin with which a decode engine uses only the KV that prefill has computed for it.

vllm-ascend's decode engine copies prefill's blocks by their numbers, whatever they hold by then. With the guard it leases
them first, and drops the copy unless prefill has held them until its end. Where prefill writes, it takes the lease.
It also tells kvtierd's gateway of answers that decode has cut short. docs/design/handovers.md explains both.

This package is copied into the engine's work directory and runs in the engine's Python, 3.10 or later, so it imports
nothing of kvtierd.
"""

from __future__ import annotations

from typing import Any

from . import copies, cuts, report
from .decode import DecodeGuard
from .hooks import require, wrap
from .prefill import PrefillGuard
from .push import PushDecodeGuard, PushPrefillGuard, find_push_scheduler


def register() -> None:
    """Hooks the guard into vLLM, which calls this in each of its processes."""
    with report.on_misfit():
        from fastapi import FastAPI
        from vllm.config import SchedulerConfig
        from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory

        require(KVConnectorFactory, "create_connector")
        choose_scheduler = SchedulerConfig.get_scheduler_cls

        def choose_guarded_scheduler(config: Any) -> Any:
            return _with_guard(choose_scheduler(config))

        SchedulerConfig.get_scheduler_cls = choose_guarded_scheduler
        wrap(KVConnectorFactory, "create_connector", _create_watched_connector)
        cuts.report_cuts(FastAPI)
        report.create()


def _with_guard(scheduler_class: Any) -> Any:
    """Returns a subclass of any scheduler, whose instances get the halves of the guard that their role needs."""

    def initialise(scheduler: Any, *arguments: Any, **named: Any) -> None:
        scheduler_class.__init__(scheduler, *arguments, **named)
        with report.on_misfit():
            _add_halves(scheduler)

    members = {"__init__": initialise, "__module__": scheduler_class.__module__}
    return type(scheduler_class.__name__, (scheduler_class,), members)


def _add_halves(scheduler: Any) -> None:
    transfer = scheduler.vllm_config.kv_transfer_config
    push_scheduler = find_push_scheduler(scheduler.connector)
    if transfer.is_kv_consumer:
        # First, since vLLM would end on a worker's receipt if a later line failed.
        failed_copies = copies.read_receipts(scheduler)
        if push_scheduler is None:
            DecodeGuard(scheduler, failed_copies)
        else:
            PushDecodeGuard(scheduler, push_scheduler)
    if transfer.is_kv_producer:
        if push_scheduler is None:
            PrefillGuard(scheduler)
        else:
            PushPrefillGuard(scheduler)


def _create_watched_connector(create: Any, *arguments: Any, **named: Any) -> Any:
    connector = create(*arguments, **named)
    with report.on_misfit():
        copies.send_receipts(connector)
    return connector
