"""Remembers which keys and certificate the gateway was started with, and notices when their files are replaced.

Their digests stay out of the plan, which is shown, sent to peers and kept for rollbacks. No copy of a key is stored.
"""

import asyncio
import contextlib
import dataclasses
import functools
from collections.abc import Awaitable, Callable, Sequence

from kvtierd.base.secrets.client_keys import digest_key, find_sleeping_lines, parse_client_keys
from kvtierd.base.secrets.old_key_lines import find_old_lines
from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import GATEWAY_ACCESS
from kvtierd.base.tasks import Job, suppress_and_log
from kvtierd.base.wording import join_names
from kvtierd.errors import StateError
from kvtierd.node.preview.gateway_access import (
    API_KEY,
    UNREAD_DIGEST,
    GatewayAccess,
    access_from,
    describe_client_changes,
    describe_replaced_files,
    key_files,
    replaced_files,
)
from kvtierd.node.state import Node
from kvtierd.plan.inventory import Inventory
from kvtierd.plan.model import NodePlan, Refusal, UnitSpec
from kvtierd.settings import GatewaySettings, Settings

READ_SECONDS = 5.0  # then a file counts as unreadable

# The last argument says whether the certificate or its key is among the replaced files.
CheckFiles = Callable[[Settings, Inventory, NodePlan, bool], Awaitable[list[Refusal]]]


@dataclasses.dataclass(frozen=True, slots=True)
class GatewayChange:
    """What the gateway's next start would change for its clients.

    Attributes:
        restarts: The gateway's unit, if it is to restart for a replaced key or certificate.
        refusals: Why the replaced files cannot be used. The gateway must not be restarted then.
    """

    restarts: tuple[str, ...] = ()
    failing_requests: Sequence[str] = ()
    notes: Sequence[str] = ()
    refusals: Sequence[Refusal] = ()


class GatewayKeys:
    """Compares the gateway's key files with what they held at its last start.

    Args:
        check_files: Returns what is wrong with replaced files; without it, they count as valid.
    """

    def __init__(self, node: Node, check_files: CheckFiles | None = None) -> None:
        self.job = Job("read the gateway's keys")
        self._node = node
        self._check_files = check_files
        self._file = StateFile(
            node.runtime_dir / GATEWAY_ACCESS.name, GATEWAY_ACCESS, node.events.report_damaged_file
        )
        self._running = self._file.load(GatewayAccess.from_stored, None)
        self._note = ""
        self._old_lines = find_old_lines(node.state_dir)
        self._sleeping_lines: list[int] = []
        self._doubts: Sequence[str] = ()

    def notes(self) -> list[str]:
        """Returns what the last ``refresh`` found: files that the running gateway lacks, and lines that are no keys."""
        notes = [self._note] if self._note else []
        gateway = self._node.settings.gateway
        if self._sleeping_lines and gateway is not None and gateway.api_key_file:
            numbers = join_names([str(number) for number in self._sleeping_lines[:10]])
            notes.append(
                f"in {gateway.api_key_file}, lines from before the upgrade are no keys, as they were none then: {numbers};"
                " remove each, or give it a new name as in NAME: KEY, and run kvtierctl apply"
            )
        if self._doubts and gateway is not None:
            notes.append(f"in {gateway.api_key_file}, {self._doubts[0]}; a new gateway takes no key from it")
        return notes

    def digest_of_keys_in_force(self) -> str:
        """Returns one digest of all API keys of the running gateway; "" if none runs or its keys are not known.

        A gateway that asks for no key has a digest too. It confirms a guess of all keys, so it must reach no reply or log.
        """
        view = self._node.view(_gateway_unit(self._node.plan))
        if view is None or view.pid is None or self._running is None:
            return ""
        digests = self._running.key_digests
        return "" if UNREAD_DIGEST in digests else digest_key(" ".join(sorted(digests)))

    async def refresh(self) -> None:
        """Reads the files in the background, and waits only briefly, since a mount may hang."""
        if _gateway_unit(self._node.plan) in self._node.supervisor.running_digests():
            await self.job.start_and_wait_briefly(self._update_note)
        else:
            self._note = ""

    async def prepare_start(self, spec: UnitSpec) -> Callable[[], None]:
        """Reads the files that a gateway is about to read, and returns a function that records them as in use.

        They are read first, so a key that is replaced during the start can cost a needless restart, but is not missed.
        """
        gateway = self._node.settings.gateway
        if spec.kind != "gateway" or gateway is None:
            return lambda: None
        return functools.partial(self._record, await self._read_in_time(gateway))

    async def compare(self, settings: Settings, inventory: Inventory, plan: NodePlan) -> GatewayChange:
        """Returns what these settings and the present files change against the gateway's last start."""
        unit = _gateway_unit(plan)
        gateway = settings.gateway
        if gateway is None or self._node.supervisor.instance(unit) is None:
            return GatewayChange()
        if self._running is None and (in_force := self._node.settings.gateway) is not None:
            self._record_if_unknown(await self._read_in_time(in_force))
        new = await self._read_in_time(gateway)
        running = self._running or new
        failing_requests = describe_client_changes(running, new)
        replaced = replaced_files(running, new)
        if not replaced:
            return GatewayChange(failing_requests=failing_requests)
        if self._check_files is not None:
            refusals = await self._check_files(settings, inventory, plan, replaced != [API_KEY])
            if refusals:
                return GatewayChange(notes=[f"{r.message}; {r.hint}" for r in refusals], refusals=refusals)
        return GatewayChange((unit,), failing_requests, [describe_replaced_files(gateway, replaced)])

    async def _update_note(self) -> None:
        gateway = self._node.settings.gateway or GatewaySettings()
        present = await self._read(gateway)
        self._record_if_unknown(present)
        self._note = ""
        if replaced := replaced_files(self._running or present, present):
            self._note = f"{describe_replaced_files(gateway, replaced)}; kvtierctl apply checks and brings it"

    async def _read(self, gateway: GatewaySettings) -> GatewayAccess:
        """Returns what a start would get now. A file that cannot be read counts as empty."""
        read = self._node.access.view.text
        texts = {name: await asyncio.to_thread(read, path) for name, path in key_files(gateway).items()}
        if gateway == self._node.settings.gateway:
            self._sleeping_lines = find_sleeping_lines(texts.get(API_KEY) or "", self._old_lines)
            self._doubts = ()
            with contextlib.suppress(ValueError):  # a replaced file has its own note
                self._doubts = parse_client_keys(texts.get(API_KEY) or "", self._old_lines).doubts
        return access_from(gateway, texts, self._old_lines)

    async def _read_in_time(self, gateway: GatewaySettings) -> GatewayAccess:
        try:
            async with asyncio.timeout(READ_SECONDS):
                return await self._read(gateway)
        except TimeoutError:
            return access_from(gateway, {}, self._old_lines)

    def _record_if_unknown(self, present: GatewayAccess) -> None:
        """Takes the present files for those of a running gateway whose start is not on record."""
        if self._running is None:  # asked after the read, during which a start may have recorded its own
            self._record(present)

    def _record(self, access: GatewayAccess) -> None:
        self._note = ""
        self._running = access
        # The status reports a full directory.
        with suppress_and_log("save what the gateway was started with", StateError):
            self._file.write(access.model_dump(mode="json"))


def _gateway_unit(plan: NodePlan | None) -> str:
    """Returns the id of the plan's gateway; "" if this node has none."""
    return plan.gateway.unit or "" if plan is not None and plan.gateway is not None else ""
