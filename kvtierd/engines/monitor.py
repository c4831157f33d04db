"""Watches the running engines: scrapes their metrics, follows their output, and looks for hangs."""

import functools
import secrets
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.http import fetch_text
from kvtierd.base.problems import Problem, ProblemKind
from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import LOG_TAGS
from kvtierd.base.tasks import Job, next_tick, suppress_and_log
from kvtierd.base.wording import unit_name
from kvtierd.cluster.peers.facts import Incident
from kvtierd.engines.benefit.watch import BenefitWatch
from kvtierd.engines.drafts import DraftWatch
from kvtierd.engines.handovers import HandoverWatch
from kvtierd.engines.hangs.watch import HangWatch
from kvtierd.engines.hazards import describe_running_hazards
from kvtierd.engines.load_evidence import LoadEvidence
from kvtierd.engines.output import OutputObserver, watch_output
from kvtierd.engines.patches import describe_missing_patches
from kvtierd.engines.probes import EngineProbes
from kvtierd.engines.scraper import EngineScraper, ScrapeTarget, TimedObservation
from kvtierd.errors import StateError
from kvtierd.node.state import Node
from kvtierd.plan.docker import with_passed_variable
from kvtierd.plan.engine import EngineDriver, EngineObservation
from kvtierd.plan.model import NodePlan, UnitSpec
from kvtierd.plan.record import Record
from kvtierd.pool.link import PoolLink
from kvtierd.units.output.client_text import LOG_TAG_BYTES, format_log_tag

METRICS_UNREADABLE = ProblemKind("engine.metrics-unreadable", "An engine's metrics cannot be read.")
OUTPUT_UNREADABLE = ProblemKind("engine.output-unreadable", "An engine's plugin fails to read its output.")
CRASH_UNCONFIRMED = ProblemKind(
    "engine.crash-unconfirmed", "An engine's log has a fatal error, but the engine still answers."
)


class EngineMonitor:
    """Builds and runs everything that watches the engines.

    Attributes:
        scraper: Has each engine's latest metrics.
        log_tags: Has the tag of each engine's log records.
        lines: Has what the drivers have read in each engine's output.
        hangs: Knows which engines hang.
        handovers: Knows to which decode engines no handover succeeds.
        drafts: Knows how many draft tokens each engine accepts.
        benefits: Knows what each engine gains from the pool.
    """

    def __init__(
        self,
        node: Node,
        pool: PoolLink,
        probes: EngineProbes,
        open_incidents: Callable[[], Sequence[Incident]],
        without_proofs: Callable[[str, EngineObservation], EngineObservation] = lambda _unit_id, seen: seen,
    ) -> None:
        self._without_proofs = without_proofs
        self._node = node
        self.benefits = BenefitWatch(node, pool)
        self.handovers = HandoverWatch(node)
        self.drafts = DraftWatch(self._find_running_instance)
        self.scraper = EngineScraper(
            functools.partial(fetch_text, keep=True),
            adjust=self._adjust_observation,
            on_sample=self._record_sample,
        )
        self.log_tags = LogTags(Path(node.settings.paths.runtime), node.events.report_damaged_file)
        self.lines = OutputObserver(node.backend.follow, self.log_tags.tag_of, self._is_report_exempt)
        self._evidence = LoadEvidence(node, pool, open_incidents)
        self.hangs = HangWatch(node, self.scraper, probes, lambda: pool.may_block_calls)
        self._scraping = Job("scrape engines")
        self._next_scrape_seconds = 0.0

    def run_round(self, plan: NodePlan) -> None:
        """Updates the watches for hangs, handovers, drafts, failed loads and output, and starts a scrape if due.

        The watches send probes, degrade engines, and report fatal lines to the supervisor; they queue no restart.

        New runs are followed at once. Scrapes run in the background, every ``Node.scrape_seconds``.
        """
        node = self._node
        self.hangs.run_round(plan)
        self.handovers.run_round()
        self.drafts.run_round()
        units = [node.supervisor.running_spec(unit) for unit in plan.units if unit.plugin]
        self._evidence.observe_pool(plan, monotonic_seconds())
        for unit in units:
            self._confirm_failed_loads(unit.id)
        watch_output(self.lines, node.supervisor, units, node.plugins.drivers.get)
        if monotonic_seconds() < self._next_scrape_seconds or self._scraping.busy:
            return
        self._next_scrape_seconds = next_tick(monotonic_seconds(), node.scrape_seconds)
        self._start_scrape(units)

    async def scrape_now(self, plan: NodePlan) -> None:
        """Scrapes the engines without waiting for the interval, or joins the scrape that is under way."""
        self._start_scrape([self._node.supervisor.running_spec(unit) for unit in plan.units if unit.plugin])
        await self._scraping.wait()

    def _start_scrape(self, units: Sequence[UnitSpec]) -> None:
        node = self._node
        targets = {}
        for unit in units:
            view = node.view(unit.id)
            driver = node.plugins.drivers.get(unit.plugin or "")
            if view and driver and unit.metrics_url and view.started:
                targets[unit.id] = ScrapeTarget(unit.id, unit.metrics_urls, driver, view.instance)
        self._scraping.start(self.scraper.scrape, targets)

    def problems(self) -> Iterator[Problem]:
        """Yields the problems of engines: rejected drafts, unreadable metrics or output, and outlived crashes."""
        yield from self.drafts.problems()
        for unit, cause in sorted(self.scraper.problems.items()):
            yield METRICS_UNREADABLE(
                f"the figures of {unit} are unknown",
                cause=cause,
                hint=f"kvtierctl logs {unit_name(unit)} shows whether the engine is at fault",
                unit=unit,
            )
        for unit, cause in sorted(self.lines.problems.items()):
            yield OUTPUT_UNREADABLE(
                f"errors of {unit} may go unnoticed",
                cause=cause,
                hint=f"report it to its plugin's authors; kvtierctl restart {unit_name(unit)} tries again",
                unit=unit,
            )
        for unit in sorted(self.lines.unconfirmed_crashes(monotonic_seconds())):
            name = unit_name(unit)
            # The line is not quoted, since it may be a client's text.
            yield CRASH_UNCONFIRMED(
                f"{unit}: its log has a fatal error, but it still answers, so a client may have written that line",
                hint=f"read kvtierctl logs {name}, and if requests fail, run kvtierctl restart {name}",
                unit=unit,
            )

    def _record_sample(self, unit_id: str, sample: TimedObservation) -> None:
        """Passes a scrape to the watches for benefit, handovers, drafts and failed loads.

        That can degrade a decode engine, and confirm failed loads that were only logged so far.
        """
        if not self.handovers.is_decode_engine(unit_id):  # its handovers would count as the pool's gain
            self.benefits.record_sample(unit_id, sample)
        self.handovers.record_sample(unit_id, sample)
        self.drafts.record_sample(unit_id, sample)
        self._evidence.record_metrics(unit_id, sample.observation.l3_failed_tokens, monotonic_seconds())
        self._confirm_failed_loads(unit_id)

    def _find_running_instance(self, unit_id: str) -> str | None:
        view = self._node.view(unit_id)
        return view.instance if view is not None and view.pid is not None else None

    def _is_report_exempt(self, unit_id: str, report: EngineObservation) -> bool:
        """Returns whether a logged failed load is about a handover, or in an engine whose guard counts such loads."""
        if self.handovers.is_failed_handover(unit_id, report):
            return True
        node = self._node
        planned = node.plan.unit(unit_id) if node.plan else None
        return planned is not None and node.supervisor.running_spec(planned).pool_guard is not None

    def _confirm_failed_loads(self, unit_id: str) -> None:
        self.lines.confirm_failed_loads(unit_id, self._evidence.last_sign_seconds(unit_id))

    def _adjust_observation(self, unit_id: str, observation: EngineObservation) -> EngineObservation:
        """Returns the observation without kvtierd's probes, and without handovers among L3's figures."""
        observation = self._without_proofs(unit_id, observation)
        return self.handovers.without_handovers(unit_id, self.hangs.without_probes(unit_id, observation))

    def notes(self) -> list[str]:
        return [*describe_running_hazards(self._node), *describe_missing_patches(self._node)]

    async def close(self) -> None:
        self.hangs.cancel()
        self._scraping.cancel()
        await self.lines.close()


# -- Gives each run of an engine a random tag, which its logger writes before every record.
#
# Clients cannot read the log. So a line with the tag comes from the logger, whatever line breaks a request holds.


class _StoredTags(Record):
    tags: dict[str, str] = {}  # noqa: RUF012 - by unit


class LogTags:
    """The tag of each unit's last start. A tag is no part of the plan, so it makes no unit stale."""

    def __init__(self, directory: Path, report_damage: Callable[[str], object]) -> None:
        self._file = StateFile(directory / LOG_TAGS.name, LOG_TAGS, report_damage)
        self._tags = dict(self._file.load(_StoredTags.from_stored, _StoredTags()).tags)

    def tag_of(self, unit_id: str) -> str:
        """Returns the unit's tag, or "" if it has never had a tag."""
        return self._tags.get(unit_id, "")

    def add_new_tag(self, spec: UnitSpec, driver: EngineDriver | None) -> UnitSpec:
        """Creates and stores a new tag, and returns the specification with the tag after the operator's log prefix.

        Nothing changes if the driver has no variable for a prefix, or if the operator has set that to "".
        """
        variable = getattr(driver, "log_prefix_variable", "")
        operator_wants_no_prefix = spec.env.get(variable) == ""
        if not variable or operator_wants_no_prefix:
            return spec
        tag = format_log_tag(secrets.token_bytes(LOG_TAG_BYTES))
        self._tags[spec.id] = tag
        with suppress_and_log("save the log tags", StateError):  # the status reports a full directory
            self._file.write({"tags": self._tags})
        env = {**spec.env, variable: spec.env.get(variable, "") + tag}
        argv = with_passed_variable(spec.argv, variable)
        return spec.model_copy(update={"argv": argv, "env": env, "planned_digest": spec.digest})
