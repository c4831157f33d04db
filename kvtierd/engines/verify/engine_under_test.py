"""Describes the engine to verify, whether managed by kvtierd or given by URL."""

import asyncio
import contextlib
import dataclasses
import http
from collections.abc import Callable, Mapping, Sequence
from urllib.parse import urlsplit

from kvtierd.base.wording import unit_name
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.engines.client import EngineRefusedError, call_engine
from kvtierd.engines.ranks import RankAddress
from kvtierd.errors import UsageError, WorkloadError
from kvtierd.plan.engine import EngineContext, EngineDriver
from kvtierd.plan.inventory import Inventory
from kvtierd.plan.model import UPPER_TIERS, EngineTalk, HttpCall, NodePlan, UnitSpec
from kvtierd.plan.units import resolve_unit
from kvtierd.plugins import PluginSet

FLUSH_SECONDS = 30.0


@dataclasses.dataclass(frozen=True, slots=True)
class EngineUnderTest:
    """An engine and its controls. ``flush`` empties L1 and L2; if it is ``None``, ``no_flush`` says why.

    ``restart`` restarts it and waits until it is ready (``None`` for an unmanaged engine). ``holds_pool``: its
    processes hold pool memory. ``l3_optional``: its settings ask for no pool. ``detached``: who detached L3, if
    anybody. ``probe_key``: its guard takes probes with this key in the field ``probe_field``, so nothing is emptied.
    ``block_tokens``: the guard's block, if it also cuts probes into chunks and lets them continue a hit.
    ``proof_tokens``: the prompt tokens in its counters that kvtierd's proofs have sent. ``flush_by_daemon`` has the
    daemon do ``send_flush``: only it can read a drawn key, and knows how an engine was started before an upgrade.
    """

    spec: UnitSpec
    driver: EngineDriver
    flush: tuple[HttpCall, ...] | None
    no_flush: str = ""
    restart: Callable[[], None] | None = None
    bearer_file: str | None = None
    holds_pool: bool = False
    l3_optional: bool = False
    detached: str = ""
    emulated: bool = False
    probe_key: str = dataclasses.field(default="", repr=False)
    probe_field: str = ""
    block_tokens: int = 0
    proof_tokens: int = 0
    flush_by_daemon: Callable[[], str] | None = None

    @property
    def is_decode(self) -> bool:
        return self.spec.setup is not None and self.spec.setup.role == "decode"

    @property
    def is_prefill(self) -> bool:
        return self.spec.setup is not None and self.spec.setup.role == "prefill"

    @property
    def computes_through_pool(self) -> bool:
        """Whether its running requests keep layers in the pool, so that no answer but a computed one is a control."""
        return self.spec.kv_keys is not None and self.spec.kv_keys.needs_pool

    async def send_request(
        self, call: HttpCall, *, timeout_seconds: float, rank: RankAddress | None = None
    ) -> bytes:
        """Sends the call to the engine, with the API key, and returns the response's body. Raises ``UnitError``.

        Without a ``rank``, the engine chooses one.
        """
        if self.bearer_file is not None and call.bearer_file is None:
            call = call.model_copy(update={"bearer_file": self.bearer_file})
        return await call_engine(self.spec, call, timeout_seconds=timeout_seconds, rank=rank)

    async def send_flush(self) -> str:
        """Sends the requests that empty L1 and L2, and returns ""; or returns why the engine has none.

        Raises ``KvtierError`` if a request fails.
        """
        if self.flush_by_daemon is not None:
            return await asyncio.to_thread(self.flush_by_daemon)
        if self.flush is None:
            return self.no_flush or "it has no request for that"
        try:
            for call in self.flush:
                await self.send_request(call, timeout_seconds=FLUSH_SECONDS)
        except EngineRefusedError as error:
            if error.status != http.HTTPStatus.NOT_FOUND:
                raise
            return error.message
        return ""


def miss_memory_seconds(driver: EngineDriver, argv: Sequence[str]) -> float:
    """Returns how long an engine with this command line remembers an L3 miss and may skip the lookup; 0 if unknown."""
    tell = getattr(driver, "miss_memory_seconds", None)
    return 0.0 if tell is None else float(tell(argv))


def find_engine[Unit: (UnitSpec, pb.Unit)](name: str, units: Sequence[Unit]) -> Unit | None:
    """Returns the engine among ``units`` with this unit id, unit name or engine name, or ``None``."""
    engines = {unit.id: unit for unit in units if unit.kind == "engine"}
    with contextlib.suppress(UsageError):
        return engines[resolve_unit(name, list(engines))]
    return None


def describe_managed_engine(
    plan: NodePlan, name: str, plugins: PluginSet, restart: Callable[[str], None]
) -> EngineUnderTest:
    """Returns the engine under test for an engine of this node's plan, found by any name of its unit.

    Raises:
        WorkloadError: ``verify.unknown-engine``, ``verify.no-http``.
    """
    engines = [u for u in plan.units if u.kind == "engine"]
    if (spec := find_engine(name, engines)) is None:
        engine_names = ", ".join(unit_name(u.id) for u in engines) or "none"
        raise WorkloadError(
            f"there is no engine {name!r} here", why=f"engines: {engine_names}", code="verify.unknown-engine"
        )
    if spec.talk is None or spec.talk.base_url is None or spec.plugin is None:
        raise WorkloadError(
            f"{spec.name} serves no HTTP here",
            hint="verify it on the node of its head",
            code="verify.no-http",
        )
    return dataclasses.replace(
        describe_unit(spec, plugins.driver(spec.plugin)),
        restart=lambda: restart(spec.id),
        holds_pool=spec.uses_pool and plan.pool.placement == "engine",
    )


def describe_unit(spec: UnitSpec, driver: EngineDriver) -> EngineUnderTest:
    """Returns the engine under test for a unit that serves HTTP, without the means to restart it."""
    talk = spec.talk or EngineTalk()
    flush = next((talk.flush[tiers] for tiers in UPPER_TIERS if tiers in talk.flush), None)
    return EngineUnderTest(
        spec=spec,
        driver=driver,
        flush=flush,
        no_flush="" if flush is not None else talk.no_flush.get("L1", "its driver does not say why"),
        bearer_file=talk.generation.bearer_file if talk.generation else None,
        l3_optional=not spec.uses_pool,
    )


def describe_unmanaged_engine(
    url: str, kind: str, plugins: PluginSet, *, env: Mapping[str, str], bearer_file: str | None
) -> EngineUnderTest:
    """Returns the engine under test for a server that kvtierd does not run.

    ``kind`` is a driver's name, or its beginning: ``vllm``, ``sglang``.

    Args:
        env: The server's environment variables that its driver needs for flushing.

    Raises:
        UsageError: The address or the kind is wrong.
    """
    parts = urlsplit(url)
    try:
        port = parts.port or 80
    except ValueError as error:
        raise UsageError(f"--url {url!r}: {error}") from None
    if parts.scheme != "http" or not parts.hostname:
        raise UsageError(
            f"--url {url!r} is not http://HOST:PORT", hint="put a TLS proxy's own address behind it"
        )
    base = url.rstrip("/").removesuffix("/v1")
    driver = _find_driver(kind, plugins)
    context = EngineContext(
        name="url",
        node="",
        series="",
        model="",
        host=parts.hostname,
        port=port,
        python="",
        env=dict(env),
        local_conf_path="",
        meta_service_url="",
        config_store_url="",
        pool_placement="",
        work_dir="/",
        allows_patches=False,  # so the driver counts on nothing that it would have given the server
        inventory=Inventory(hostname="", memory_total_bytes=0, memory_available_bytes=0),
    )
    flush = None
    reason = ""
    for tiers in (frozenset({"L1", "L2"}), frozenset({"L1"})):
        try:
            flush = tuple(driver.flush(context, tiers))  # type: ignore[arg-type]
            break
        except ValueError as error:
            reason = str(error)
    spec = UnitSpec(
        id=base,
        kind="engine",
        name=base,
        argv=(),
        env=dict(env),
        plugin=driver.name,
        metrics_url=driver.metrics_url(context),
        talk=EngineTalk(base_url=base),
    )
    return EngineUnderTest(spec=spec, driver=driver, flush=flush, no_flush=reason, bearer_file=bearer_file)


def _find_driver(kind: str, plugins: PluginSet) -> EngineDriver:
    """Returns the driver named ``kind``, else the first whose name begins so. Raises ``UsageError`` if none does."""
    names = sorted(plugins.drivers)
    chosen = kind if kind in names else next((n for n in names if n.startswith(kind)), None)
    if chosen is None:
        raise UsageError(f"there is no engine driver {kind!r}", hint=f"known here: {', '.join(names)}")
    return plugins.driver(chosen)
