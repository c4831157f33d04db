"""The verb behind ``apply --wait`` and ``rollback --wait``: applies the settings and streams the way to the verdict."""

import asyncio
import dataclasses
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence

from kvtierd.base.tasks import suppress_and_log, wait_until
from kvtierd.control.handlers import verb
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.control.wire import SIGN_OF_LIFE_SECONDS
from kvtierd.errors import KvtierError, UsageError
from kvtierd.node.state import Node
from kvtierd.rollout.settings_recorder import SettingsRecorder
from kvtierd.rollout.verdict.checks import ChangeJudgement, RolloutCheck, RolloutResult, RolloutVerdict
from kvtierd.rollout.verdict.judge import ChangeJudge
from kvtierd.rollout.verdict.readiness import check_lost_names
from kvtierd.rollout.verdict.wire import judgement_to_wire, limits_from_wire
from kvtierd.settings.copies import contents_by_path, read_settings_files

FIRST_PLAN_SECONDS = 600.0  # hundreds of GiB of hugepages take minutes
POLL_SECONDS = 0.1

Send = Callable[[pb.VerdictUpdate], None]


@dataclasses.dataclass(frozen=True, slots=True)
class VerdictVerbs:
    """Lets a client follow the judge. ``reload`` is the verb of that name, which outlasts a cancelled caller."""

    node: Node
    judge: ChangeJudge
    recorder: SettingsRecorder
    preview: Callable[[], Awaitable[pb.ReloadReply]]
    reload: Callable[..., Awaitable[pb.ReloadReply]]

    @verb("ApplyAndJudge")
    async def apply_and_judge(
        self,
        *,
        limits: pb.VerdictLimits | None,
        retired_names: Sequence[str],
        is_rollback: bool,
        withhold_loss: bool,
        resumed: pb.AppliedChange | None,
    ) -> AsyncIterator[pb.VerdictUpdate]:
        """Yields the updates up to the verdict. If the client leaves, an apply that has begun goes on unjudged."""
        thresholds = limits_from_wire(limits or pb.VerdictLimits())
        if why := thresholds.why_invalid():
            raise UsageError(why)
        updates = asyncio.Queue[pb.VerdictUpdate]()
        send = updates.put_nowait

        def send_progress(text: str) -> None:
            if updates.empty():  # or the queue of a client that has stopped reading would grow
                send(pb.VerdictUpdate(progress=text))

        async def apply_or_resume() -> pb.ReloadReply:
            if resumed is not None:
                return await self._resume(resumed)
            return await self._apply(retired_names, send, is_rollback=is_rollback)

        async def judge() -> ChangeJudgement:
            preview = pb.ReloadReply()
            if resumed is not None:
                if superseded := await self._check_superseded(resumed):
                    return ChangeJudgement(RolloutVerdict.UNPROVEN, [superseded], resumed.reply)
            elif thresholds.window_seconds or withhold_loss:
                # A refusal comes again from the apply, which also leaves it in the status.
                with suppress_and_log("preview the change", KvtierError):
                    preview = await self.preview()
            if withhold_loss and (loss := check_lost_names(preview, retired_names)):
                send(pb.VerdictUpdate(applied=self._describe_withheld(preview)))
                return ChangeJudgement(RolloutVerdict.BAD, [loss], preview)
            return await self.judge.judge_change(
                preview,
                apply_or_resume,
                thresholds,
                retired_names=retired_names,
                on_progress=send_progress,
                is_rollback=is_rollback,
            )

        judging = asyncio.ensure_future(judge())
        judging.add_done_callback(lambda _: send(pb.VerdictUpdate()))  # wakes the loop below
        try:
            while not (judging.done() and updates.empty()):
                yield await _next_update(updates)
            yield pb.VerdictUpdate(verdict=judgement_to_wire(judging.result()))
        finally:
            judging.cancel()
            await asyncio.gather(judging, return_exceptions=True)

    async def _apply(self, retired_names: Sequence[str], send: Send, *, is_rollback: bool) -> pb.ReloadReply:
        """Applies the settings, and tells the client before and after."""
        files = await asyncio.to_thread(read_settings_files, self.node.settings_file)
        earlier_id = self._last_applied_id()
        send(pb.VerdictUpdate(applying=pb.AppliedChange(earlier_id=earlier_id)))
        reply = await self.reload(restart_changed=True, retired_names=retired_names, is_rollback=is_rollback)
        number = self.recorder.refreshed_history().in_force.id
        # Another apply may have come before the number was read. It needs other files.
        were_edited = await asyncio.to_thread(read_settings_files, self.node.settings_file) != files
        applied = pb.AppliedChange(
            reply=reply, number=number, earlier_id=earlier_id, were_files_edited=were_edited
        )
        send(pb.VerdictUpdate(applied=applied))
        return reply

    def _describe_withheld(self, preview: pb.ReloadReply) -> pb.AppliedChange:
        number = self.recorder.refreshed_history().in_force.id
        return pb.AppliedChange(reply=preview, number=number, earlier_id=self._last_applied_id())

    def _last_applied_id(self) -> int:
        return max((entry.id for entry in self.recorder.refreshed_history().applied[-1:]), default=0)

    async def _check_superseded(self, resumed: pb.AppliedChange) -> RolloutCheck | None:
        """Waits until this daemon has read the settings. Returns an unknown check if they are not the resumed ones."""
        await wait_until(lambda: self.node.has_tried_planning, FIRST_PLAN_SECONDS, POLL_SECONDS)
        # The apply that follows reads the files again, and must not bring an edit that nobody has asked for.
        files = await asyncio.to_thread(read_settings_files, self.node.settings_file)
        is_unedited = files == contents_by_path(self.node.settings_file, self.node.settings_copies)
        if is_unedited and self.recorder.refreshed_history().in_force.id == resumed.number:
            return None
        return RolloutCheck("units", RolloutResult.UNKNOWN, "kvtierd has restarted with other settings")

    async def _resume(self, resumed: pb.AppliedChange) -> pb.ReloadReply:
        """Queues the restarts again that the last daemon had not begun, and returns the whole change."""
        reply = await self.reload(restart_changed=True)
        reply.MergeFrom(resumed.reply)
        return reply


async def _next_update(updates: asyncio.Queue[pb.VerdictUpdate]) -> pb.VerdictUpdate:
    """Returns the next update, or after ``SIGN_OF_LIFE_SECONDS`` an empty one."""
    try:
        async with asyncio.timeout(SIGN_OF_LIFE_SECONDS):
            return await updates.get()
    except TimeoutError:
        return pb.VerdictUpdate()
