"""Reserves a trial's hugepages under a ledger of its own, so that it gives back only what it has added. Blocking."""

import math
import threading
import time
from collections.abc import Callable
from pathlib import Path

from kvtierd.base.state_formats import HUGEPAGES
from kvtierd.errors import HugepageError
from kvtierd.host.hugepages.files import HugepageFiles
from kvtierd.host.hugepages.ledger import HugepageLedger, reconcile_entry
from kvtierd.host.hugepages.manager import HugepageManager
from kvtierd.plan.model import HugepagePlan
from kvtierd.settings.model import PathsSettings
from kvtierd.trial.planning import derive_paths


class CacheKeepingFiles(HugepageFiles):
    """The kernel's files, except that the page cache is not dropped while an engine runs."""

    def __init__(self, is_engine_running: Callable[[], bool], root: Path = Path("/")) -> None:
        super().__init__(root)
        self._is_engine_running = is_engine_running

    def compact_memory(self, timeout_seconds: float) -> str:
        if self._is_engine_running():
            return "the page cache was kept, because an engine runs"
        return super().compact_memory(timeout_seconds)


class TrialHugepages:
    """The hugepages of a trial on the node with these ``paths``."""

    def __init__(self, paths: PathsSettings, files: HugepageFiles) -> None:
        self._files = files
        self._ledger = HugepageLedger(Path(derive_paths(paths).state) / HUGEPAGES.name, files.boot_id)
        self._node_ledger = HugepageLedger(Path(paths.state) / HUGEPAGES.name, files.boot_id)

    def reserve(self, plan: HugepagePlan, cancelled: threading.Event) -> int:
        """Makes the plan's pages available, and returns how many were added. Raises ``HugepageError`` if too few are."""

        def clock_or_inf_if_cancelled() -> float:
            # After a cancellation, the reservation finds its deadline passed.
            return math.inf if cancelled.is_set() else time.monotonic()

        report = HugepageManager(self._files, self._ledger, clock=clock_or_inf_if_cancelled).reserve(plan)
        if not report.is_complete:
            raise HugepageError(
                f"the kernel gave {report.got_pages} of {plan.pages} hugepages",
                why="; ".join(dict.fromkeys(pool.reason for pool in report.pools if pool.reason)),
                hint="end what uses the memory, lower [pool] dram, or try again after a reboot",
                code="trial.hugepages",
            )
        return sum(pool.raised_pages for pool in report.pools)

    def release(self) -> int:
        """Gives back the added pages, except those that the node now needs, and returns the bytes still in use."""
        if not self._ledger.path.exists():
            return 0
        with self._node_ledger.locked():  # no daemon counts the pages while they go
            self._transfer_pages_to_node()
            return HugepageManager(self._files, self._ledger).release().still_in_use_bytes

    def _transfer_pages_to_node(self) -> None:
        """Moves the pages that the node counts on from the trial's ledger to the node's.

        A daemon that started during the trial took them for free pages.
        """
        with self._ledger.locked():
            for stored in self._ledger.entries():
                of_node = self._node_ledger.get(*stored.key)
                if of_node is None:
                    continue
                host_pages = self._files.read(*stored.key).persistent
                of_trial = reconcile_entry(stored, host_pages)
                pages_after_release = host_pages - of_trial.raised_pages
                missing_pages = of_node.asked_pages + of_trial.others_pages - pages_after_release
                moved_pages = max(0, min(missing_pages, of_trial.raised_pages))
                self._ledger.put(
                    of_trial.model_copy(update={"raised_pages": of_trial.raised_pages - moved_pages})
                )
                without_trial = {
                    "raised_pages": of_node.raised_pages + moved_pages,
                    "before_pages": min(of_node.before_pages, of_trial.before_pages),
                    "others_pages": min(of_node.others_pages, of_trial.others_pages),
                }
                self._node_ledger.put(of_node.model_copy(update=without_trial))
