"""The engines' readiness check: an engine is ready once it has generated a token, or an embedding if that is its work.

An open port is not enough: vLLM answers /health before it can generate, and an engine whose worker died keeps
answering. The check runs once per instance, after the probes pass; then ``engines.hangs`` watches the engine.
"""

import asyncio
from collections.abc import Callable
from typing import NamedTuple

from kvtierd.base.tasks import spawn
from kvtierd.engines.probes import EngineProbes
from kvtierd.errors import UnitError
from kvtierd.plan.model import UnitSpec
from kvtierd.units.backend import UnitProcess

PROOF_SECONDS = 60.0  # the first token of a large model may take long: kernels are compiled then
RETRY_SECONDS = 2.0


class _FailedProbe(NamedTuple):
    instance: str
    why: str
    at_seconds: float


class GenerationProof:
    """The check that the supervisor polls; the request itself runs in the background.

    ``on_embeds`` is called once for each instance that turns out to embed or rerank.
    """

    def __init__(self, probes: EngineProbes, on_embeds: Callable[[UnitSpec], None] = lambda _: None) -> None:
        self._probes = probes
        self._on_embeds = on_embeds
        self._proved: dict[str, str] = {}  # unit -> instance
        # By unit, the instance and its latest request. The task outlives the ``check`` that began it; it is cancelled by
        # a ``check`` of another instance, or by ``close``.
        self._requests: dict[str, tuple[str, asyncio.Task[None]]] = {}
        self._failed: dict[str, _FailedProbe] = {}  # by unit

    async def check(self, spec: UnitSpec, process: UnitProcess) -> str | None:
        """Returns ``None`` once this instance has generated a token or need not; before that, why it is not ready.

        It starts a probe in the background when one is due.
        """
        if spec.talk is None or spec.talk.generation is None:
            return None
        if self._proved.get(spec.id) == process.instance:
            return None
        loop = asyncio.get_running_loop()
        instance, task = self._requests.get(spec.id, ("", None))
        if task is not None and instance != process.instance:
            task.cancel()
            task = None
        failure = self._last_failure(spec, process)
        idle = task is None or task.done()
        due = failure is None or loop.time() - failure.at_seconds >= RETRY_SECONDS
        if idle and due:
            task = spawn(f"first token of {spec.id}", self._probe_and_record(spec, process))
            self._requests[spec.id] = (process.instance, task)
            await asyncio.wait({task}, timeout=0.2)  # a small engine has answered by then
            if self._proved.get(spec.id) == process.instance:
                return None
        # Read again, since the request may have failed during the wait above.
        failure = self._last_failure(spec, process)
        if failure is not None:
            return f"it has not generated a token: {failure.why}"
        return "waits for its first generated token"

    def _last_failure(self, spec: UnitSpec, process: UnitProcess) -> _FailedProbe | None:
        failure = self._failed.get(spec.id)
        return failure if failure is not None and failure.instance == process.instance else None

    async def _probe_and_record(self, spec: UnitSpec, process: UnitProcess) -> None:
        """Sends a probe, and records the instance as proven or why the probe failed. May call ``on_embeds``."""
        try:
            embedding = await self._probes.send(spec, process.instance, timeout_seconds=PROOF_SECONDS)
        except UnitError as error:
            why = error.message + (f": {error.why}" if error.why else "")
        else:
            self._proved[spec.id] = process.instance
            self._failed.pop(spec.id, None)
            if embedding is not None:
                self._on_embeds(spec)
            return
        self._failed[spec.id] = _FailedProbe(process.instance, why, asyncio.get_running_loop().time())

    async def close(self) -> None:
        """Cancels the requests in progress."""
        for _, task in self._requests.values():
            task.cancel()
        await asyncio.gather(*(task for _, task in self._requests.values()), return_exceptions=True)
