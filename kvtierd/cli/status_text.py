"""The text of ``kvtierctl status``. What is healthy and alike is summed up, so that it fits a terminal."""

from collections import Counter
from collections.abc import Collection, Sequence

from rich.console import Group, RenderableType

from kvtierd.base.wording import join_names, pluralize
from kvtierd.cli.cluster_status import last_heard_text
from kvtierd.cli.console import Console, FittedTable, state_cell, styled_text
from kvtierd.cli.model_table import model_table
from kvtierd.cli.policy import ADVICE_OUTCOME
from kvtierd.cli.problem_text import deduplicate_causes, reason_cell
from kvtierd.cli.units import unit_reason
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.observe.curve import FACTORS
from kvtierd.quantities import format_duration, format_size

OLD_VIEW_SECONDS = 15.0
SCREEN_LINES = 24
_KIND_NOUNS = {"pool": "pool holder", "engine": "engine"}
_VERDICTS = {
    "pays": "the pool pays for {engines}; kvtierctl status --all has the figures",
    "neutral": "the pool makes no difference for {engines}; kvtierctl status --all has figures and advice",
    "unknown": "cannot tell yet whether the pool pays; kvtierctl status --all says why",
}


def render(reply: pb.StatusReply, *, in_full: bool = False) -> RenderableType:
    """Returns the status for a terminal.

    Unless ``in_full``, leaves out details, and ready units share a row if the text exceeds ``SCREEN_LINES``. The
    terminal's real height does not count.
    """
    console = Console()
    # Each try sums up more kinds of units. Each kind needs a ``_KIND_NOUNS`` key.
    for collapsed_kinds in ((), ("pool",), ("pool", "engine")):
        parts = _render_sections(reply, collapsed_kinds, in_full=in_full)
        text = Group(*parts)
        if in_full or len(console.render_lines(text, pad=False)) <= SCREEN_LINES:
            return text
    # The blank lines between the tables go last. The result is used even if it does not fit.
    return Group(*(part for part in parts if part != ""))


def _render_sections(
    reply: pb.StatusReply, collapsed_kinds: Collection[str], *, in_full: bool
) -> list[RenderableType]:
    head = styled_text(
        (reply.node, "bold"),
        f"  {reply.series}" if reply.series and not reply.emulated else "",
        ("  EMULATED" if reply.emulated else "", "bold magenta"),
        f"  kvtierd {reply.version} ({reply.backend})",
        f"  MemCache {reply.memcache_version}" if reply.memcache_version else "",
        f"  up {format_duration(max(0.0, reply.at - reply.started))}",
    )
    parts: list[RenderableType] = [head]
    if reply.role:
        parts.append(styled_text(_role_line(reply), style="" if reply.master else "yellow"))
    parts += ["", model_table(reply.models)] if reply.models else []
    parts += ["", _tier_table(reply, in_full=in_full)]
    if any(tier.HasField("hit_rate") for tier in reply.tiers[1:]):
        parts.append(styled_text("each hit rate is a share of what the tiers above missed", style="dim"))
    parts += map(styled_text, _pool_and_ssd_lines(reply, in_full=in_full))
    parts += ["", _unit_table(reply, collapsed_kinds, in_full=in_full), ""]
    if reply.HasField("gateway"):
        parts.append(styled_text(_gateway_line(reply.gateway, reply.node)))
        workers = list(reply.gateway.workers) if in_full else _find_workers_to_explain(reply)
        parts += [_worker_table(workers, reply.problems), ""] if workers else []
    if in_full and reply.clients:
        parts += [_client_table(reply), ""]
    if reply.HasField("hugepages"):
        pages = reply.hugepages
        got = str(pages.got_pages) if pages.HasField("got_pages") else "unknown"
        parts.append(f"hugepages {format_size(pages.page_size_bytes)}: asked {pages.asked_pages}, got {got}")
    if reply.relay_processes or reply.relay_failures:
        failed = f", {reply.relay_failures} failed (kvtierctl logs endpoint)" if reply.relay_failures else ""
        parts.append(f"relay processes: {reply.relay_processes} running{failed}")
    if reply.endpoint_mode not in {"", "serve"}:
        parts.append(styled_text(f"the endpoint is in mode {reply.endpoint_mode}", style="yellow"))
    serves = in_full or any(unit.kind == "engine" and unit.pid for unit in reply.units)
    if serves and reply.HasField("curve"):
        parts.append(styled_text(_curve_line(reply.curve, in_full=in_full)))
    if in_full:
        parts += [
            styled_text(_proof_line(unit, reply.at)) for unit in reply.units if unit.HasField("hit_proof")
        ]
    parts += _benefit_lines(reply.benefits if serves else (), in_full=in_full)
    parts += [styled_text(line, style="cyan") for line in _decision_lines(reply, in_full=in_full)]
    parts += [styled_text(f"note: {note}", style="yellow") for note in reply.notes]
    if in_full:
        parts += [styled_text(f"ignored figure: {text}", style="yellow") for text in reply.ignored_figures]
    parts += [
        styled_text(f"! {problem}", style="bold red")
        for problem in deduplicate_causes(reply.problems, reply.problem_records).values()
    ]
    return parts[:-1] if parts[-1] == "" else parts


def _proof_line(unit: pb.Unit, now_unix_seconds: float) -> str:
    proof = unit.hit_proof
    age = f" {format_duration(max(0.0, now_unix_seconds - proof.at))} ago" if proof.HasField("at") else ""
    detail = f" ({proof.detail})" if proof.detail and proof.verdict != "wrong" else ""  # a problem has that
    return f"{unit.id}: proof of hits{age}: {proof.verdict}{detail}"


def _benefit_lines(benefits: Sequence[pb.PoolBenefit], *, in_full: bool) -> list[RenderableType]:
    """Returns lines that say whether the pool pays; unless ``in_full``, engines with one verdict share a line.

    An engine that the pool harms, or that is alone with a known verdict, always gets the full text.
    """
    lines: list[RenderableType] = []
    for verdict in dict.fromkeys(benefit.verdict for benefit in benefits):
        alike = [benefit for benefit in benefits if benefit.verdict == verdict]
        if not in_full and verdict in _VERDICTS and (len(alike) > 1 or verdict == "unknown"):
            lines.append(
                styled_text(_VERDICTS[verdict].format(engines=join_names([b.unit for b in alike], 2)))
            )
            continue
        for benefit in alike:
            advice = f". Advice: {benefit.advice}" if benefit.advice else ""
            lines.append(
                styled_text(
                    f"{benefit.unit}: {benefit.summary}{advice}",
                    style="bold red" if verdict == "harms" else "",
                )
            )
    return lines


def _curve_line(curve: pb.HitRateCurve, *, in_full: bool) -> str:
    """Returns the prediction for other pool sizes: as differences, or in full as hit rates.

    The predicted rates count blocks. Beside the table's rate in tokens, they would look like a contradiction.
    """
    present = next((point for point in curve.points if point.factor == 1), None)
    if in_full or present is None:
        return f"predicted hit rate by pool size: {curve.summary}"
    changes = []
    for point in curve.points:
        if point.factor in FACTORS and point.factor != 1:
            difference = round(100 * (point.hit_rate - present.hit_rate))
            # The traffic has not filled such a pool yet. A smaller pool's loss can only grow from here.
            is_lower_bound = point.lower_bound and point.factor > 1
            bound = " or more" if is_lower_bound else ""
            changes.append(f"{difference:+}{bound} at {format_size(point.pool_bytes)}")
    return f"predicted change of the L3 hit rate, in points: {', '.join(changes)}"


def _decision_lines(reply: pb.StatusReply, *, in_full: bool) -> list[str]:
    """Returns the lines that say what the policy did last and could do next."""
    lines = ["policy: dry run, nothing is done"] if reply.dry_run else []
    if reply.HasField("last_decision"):
        last = reply.last_decision
        ago = f" {format_duration(last.age_seconds)} ago" if last.HasField("age_seconds") else ""
        if last.outcome == ADVICE_OUTCOME:
            lines.append(f"last advice{ago}, by the rule {last.rule}: {last.what}")
        else:
            lines.append(f"last decision{ago}, by the rule {last.rule}: {last.what}; {last.outcome}")
    if reply.HasField("next_decision"):
        coming = reply.next_decision
        when = (
            "now"
            if not coming.in_seconds
            else f"in {format_duration(coming.in_seconds)} at the earliest, unless conditions change"
        )
        why = f"{coming.rule}: {coming.why}" if in_full else "kvtierctl why has the reason"
        lines.append(f"next automatic action: {coming.what}, {when}; {why}")
    return lines


def _role_line(reply: pb.StatusReply) -> str:
    if not reply.master:
        return ": ".join(filter(None, ("no master is known", reply.master_why)))
    if reply.role == "master":
        return f"this node is the master, epoch {reply.epoch}"
    age = ""
    if reply.HasField("view_age_seconds") and reply.view_age_seconds > OLD_VIEW_SECONDS:
        age = f"; {last_heard_text(reply.view_age_seconds)}"
    return f"{reply.master} is the master, epoch {reply.epoch}{age}"


def _tier_table(reply: pb.StatusReply, *, in_full: bool) -> FittedTable:
    details = ("HIT / ASKED TOKENS", "AGE") if in_full else ()
    figures = ("CAPACITY", "USED", "HIT RATE", "LAST 5 MIN", *details)
    table = FittedTable(
        "TIER", "WHERE", "STATE", *figures, right=figures, movable=(*details, "LAST 5 MIN", "WHERE")
    )
    for tier in reply.tiers:
        capacity = "-"
        if tier.HasField("capacity_bytes"):
            capacity = format_size(tier.capacity_bytes)
        elif tier.HasField("capacity_tokens"):
            capacity = f"{tier.capacity_tokens} tokens"
        tokens = "-"
        if tier.HasField("hit_tokens") and tier.HasField("query_tokens"):
            tokens = f"{tier.hit_tokens} / {tier.query_tokens}"
        age = format_duration(max(0.0, tier.age_seconds)) if tier.HasField("age_seconds") else "-"
        table.add_row(
            tier.name,
            tier.where,
            state_cell(tier.state),
            capacity,
            format_size(tier.used_bytes) if tier.HasField("used_bytes") else "-",
            f"{tier.hit_rate:.1%}" if tier.HasField("hit_rate") else "-",
            f"{tier.hit_rate_5m:.1%}" if tier.HasField("hit_rate_5m") else "-",
            *((tokens, age) if in_full else ()),
        )
    return table


def _pool_and_ssd_lines(reply: pb.StatusReply, *, in_full: bool) -> list[str]:
    """Returns lines about the SSD tier, and about the pool only if the pool's state is unknown.

    Unless ``in_full``, several healthy SSDs share one line.
    """
    lines = []
    for tier in reply.tiers:
        if tier.name == "L3" and tier.state == "unknown":
            lines.append(f"L3: {reason_cell(tier.reason, reply.problems)}")
        if tier.name == "L4" and tier.reason:
            lines.append(f"L4: {reason_cell(tier.reason, reply.problems)}")
        if tier.HasField("read_share"):
            lines.append(f"L4 served {tier.read_share:.0%} of the pool's reads; L3's hit rate includes them")
        fine = [] if in_full else [disk for disk in tier.disks if disk.healthy and not disk.off]
        if len(fine) > 1:
            lines.append(f"{len(fine)} SSDs are healthy; kvtierctl status --all has their wear")
        lines += [f"SSD {d.name}: {d.summary}" for d in tier.disks if len(fine) < 2 or d not in fine]
    return lines


def _unit_table(reply: pb.StatusReply, collapsed_kinds: Collection[str], *, in_full: bool) -> FittedTable:
    """Returns the table of units. For each of ``collapsed_kinds``, ready units with nothing to say share a row."""
    details = ("MEMORY", "GROWN") if in_full else ()
    figures = ("PID", "SINCE", "RESTARTS", *details)
    table = FittedTable("UNIT", "STATE", *figures, "WHY", right=figures, movable=("WHY", *reversed(details)))
    # The key is a kind for units that share a row, and otherwise the unit's id. Units that share a row are all ready and
    # have no reason to show, so the first can stand for them.
    rows: dict[str, list[pb.Unit]] = {}
    for unit in reply.units:
        plain = (
            unit.state == "ready"
            and not _format_why_cell(unit)
            and all(p.state == "ready" for p in unit.other_parts)
        )
        rows.setdefault(unit.kind if plain and unit.kind in collapsed_kinds else unit.id, []).append(unit)
    for units in rows.values():
        unit = units[0]
        alone = len(units) == 1
        since = max((member.since for member in units if member.HasField("since")), default=None)
        table.add_row(
            unit.id if alone else pluralize(len(units), _KIND_NOUNS[unit.kind]),
            state_cell("standby" if unit.suspended else unit.state),
            str(unit.pid) if alone and unit.HasField("pid") else "-",
            "-" if since is None else format_duration(max(0.0, reply.at - since)),
            str(sum(member.automatic_restarts for member in units)),
            *(_format_memory_cells(unit) if in_full else ()),
            _format_why_cell(unit, reply.problems),
        )
        for part in unit.other_parts if alone else ():
            table.add_row(f"  on {part.node}", state_cell(part.state), *("-" for _ in figures), part.reason)
    return table


def _format_memory_cells(unit: pb.Unit) -> tuple[str, str]:
    """Returns the unit's memory, and how that has changed since the unit became ready."""
    if not unit.HasField("memory_bytes"):
        return "-", "-"
    if not unit.HasField("ready_memory_bytes"):
        return format_size(unit.memory_bytes), "-"
    grown_bytes = unit.memory_bytes - unit.ready_memory_bytes
    sign = "-" if grown_bytes < 0 else "+"
    return format_size(unit.memory_bytes), f"{sign}{format_size(abs(grown_bytes))}"


def _format_why_cell(unit: pb.Unit, problems: Sequence[str] = ()) -> str:
    """Returns the unit's reason and remark, and a note if the unit is stale; "" if there is nothing to say.

    ``problems`` are not shown: a long reason that a problem quotes becomes "see below".
    """
    stale = "it runs with older settings" if unit.stale else ""
    reason = unit_reason(unit).replace(unit.reason, reason_cell(unit.reason, problems), 1)
    return "; ".join(filter(None, (reason, unit.remark, stale)))


def _find_workers_to_explain(reply: pb.StatusReply) -> list[pb.GatewayWorker]:
    """Returns the engines that the gateway does not route to, unless their own row says why."""
    unready = {(reply.node, unit.id) for unit in reply.units if unit.state != "ready"}
    unrouted = [worker for worker in _list_engines(reply.gateway) if worker.state != "in"]
    return [worker for worker in unrouted if (worker.node, worker.unit) not in unready]


def _list_engines(gateway: pb.Gateway) -> list[pb.GatewayWorker]:
    """Returns the workers without the headless parts of multi-host engines."""
    return [worker for worker in gateway.workers if not worker.headless]


def _gateway_line(gateway: pb.Gateway, node: str) -> str:
    """Returns the line that says where the gateway runs and to how many engines it routes.

    A node without a gateway lists only its own workers, but may have been told the counts of all nodes.
    """
    counts = [(count.model, count.role, count.routed, count.engines) for count in gateway.counts]
    routed = Counter[str]()
    engines = Counter[str]()
    workers = _list_engines(gateway)
    local_counts = [(worker.model, worker.role, int(worker.state == "in"), 1) for worker in workers]
    for model, role, routed_count, engine_count in counts or local_counts:
        name = " ".join(filter(None, (model, role.replace("both", ""))))
        routed[name] += routed_count
        engines[name] += engine_count
    where = f"on {join_names(gateway.nodes)}  {gateway.url}".strip()
    whose = "" if counts or node in gateway.nodes else " of this node"
    line = f"gateway-{gateway.name} {where}  routes to {routed.total()} of {pluralize(engines.total(), 'engine')}{whose}"
    by_model = [f"{name} {routed[name]} of {engines[name]}" for name in sorted(engines) if name]
    return f"{line}: {', '.join(by_model)}" if len(by_model) > 1 else line


def _worker_table(workers: Sequence[pb.GatewayWorker], problems: Sequence[str]) -> FittedTable:
    """Returns the table of the gateway's workers.

    ``problems`` are not shown: a long reason that a problem quotes becomes "see below".
    """
    table = FittedTable(
        "WORKER",
        "NODE",
        "STATE",
        "MODEL",
        "ROLE",
        "URL",
        "REQUESTS",
        "WHY",
        right=("REQUESTS",),
        movable=("WHY", "URL", "MODEL"),
    )
    for worker in workers:
        table.add_row(
            worker.unit,
            worker.node,
            state_cell(worker.state),
            worker.model or "-",
            worker.role or "-",
            _worker_address(worker),
            str(worker.requests) if worker.HasField("requests") else "-",
            reason_cell(worker.reason, problems),
        )
    return table


def _worker_address(worker: pb.GatewayWorker) -> str:
    """Returns the worker's URL, with a range of ports if each of its ranks has one."""
    if not worker.rank_urls:
        return worker.url or "-"
    _, _, last_port = worker.rank_urls[-1].rpartition(":")
    return f"{worker.url}-{last_port}"


def _client_table(reply: pb.StatusReply) -> FittedTable:
    table = FittedTable(
        "CLIENT",
        "PID",
        "LOOKUPS",
        "HITS",
        "LOADS",
        "WRITES",
        "CONNECTED",
        right=("PID", "LOOKUPS", "HITS", "LOADS", "WRITES"),
        movable=("PID",),
    )
    for client in reply.clients:
        table.add_row(
            _client_name(client),
            str(client.pid) if client.HasField("pid") else "-",
            str(client.lookups),
            str(client.lookup_hits),
            str(client.loads),
            str(client.writes),
            "yes" if client.connected else "no",
        )
    return table


def _client_name(client: pb.EndpointClient) -> str:
    """Returns a client's label: the unit with the rank or process, or else only the process name.

    An engine's workers all have one name, so their unit and rank tell them apart.
    """
    if client.unit in {"", client.process}:
        return client.process or "?"
    part = f"pool rank {client.rank}" if client.HasField("rank") else client.process
    return f"{client.unit} ({part})"
