"""The text of kvtierctl apply and reload: what changes, what it costs, and what was done."""

from collections.abc import Collection, Iterable, Sequence
from typing import TYPE_CHECKING

from kvtierd.base.wording import merge_engine_notes
from kvtierd.quantities import format_duration, format_size

if TYPE_CHECKING:
    from kvtierd.control.v1 import control_pb2 as pb

_CACHED_BLOCKS_TEXTS = {
    "kept": "kept in the pool",
    "partly_lost": "PARTLY LOST",
    "lost": "LOST, all that this node holds",
}


def setting_lines(settings: Iterable[pb.ChangedSetting]) -> list[str]:
    """Returns a line for each changed setting, with the old and the new value."""
    # Lazy: it compiles the patterns of secrets, which would slow the start of every command.
    from kvtierd.settings.difference import SettingDifference, difference_lines

    return difference_lines(SettingDifference(each.key, each.old, each.new) for each in settings)


def cost_lines(reply: pb.ReloadReply) -> list[str]:
    """Returns the lines that say what apply would change and cost; none if nothing would change."""
    units = {
        "restarts": reply.stale_units,
        "starts": reply.new_units,
        "stops": reply.removed_units,
        "changed but down": reply.changed_down_units,
    }
    if not (any(units.values()) or reply.changed_files or reply.changed_settings or reply.pool_pending):
        return []
    rows: dict[str, Sequence[str]] = {"restarts": ["no unit"], "held back": _held_back_sentences(reply)}
    rows |= {label: [", ".join(ids)] for label, ids in units.items() if ids}
    rows["files to write"] = [str(len(reply.changed_files))]
    if reply.pool_before_bytes != reply.pool_after_bytes:
        rows["pool"] = [f"{format_size(reply.pool_before_bytes)} -> {format_size(reply.pool_after_bytes)}"]
    elif reply.pool_pending:
        rows["pool"] = ["its new size has to wait; the note says what brings it"]
    rows["keys"] = reply.key_changes
    rows["cached blocks"] = [_describe_cached_blocks(reply)]
    rows["other engines"] = reply.other_engines
    rows["failed requests"] = _describe_failed_requests(reply)
    if reply.long_drain_seconds:
        longest = format_duration(reply.long_drain_seconds)
        rows["running requests"] = [f"may finish while their engine makes progress, for up to {longest}"]
    rows["names in use"] = [f"{name} LOSES ITS LAST ENGINE" for name in reply.lost_names]
    lines = []
    if reply.changed_settings:
        lines += ["changed settings:", *(f"  {line}" for line in setting_lines(reply.changed_settings))]
    lines.append("what apply costs:")
    for label, texts in rows.items():
        lines += [f"  {'' if number else label:<18}{text}" for number, text in enumerate(texts)]
    return [*lines, *_new_note_lines(reply)]


def dry_run_lines(reply: pb.ReloadReply) -> list[str]:
    """Returns the whole output of ``apply --dry-run``."""
    lines = cost_lines(reply) or ["there is nothing to apply", *_new_note_lines(reply)]
    return [*lines, *_not_serving_lines(reply), "dry run: nothing was changed"]


def outcome_lines(
    reply: pb.ReloadReply, stale_label: str, announced_lines: Collection[str] = ()
) -> list[str]:
    """Returns the lines that say what apply or reload has done. ``stale_label`` precedes each stale unit.

    Leaves out the settings, reasons and notes in ``announced_lines``, which come from ``cost_lines``. Lists the lost
    names only if nothing was announced.
    """
    settings = [line for line in setting_lines(reply.changed_settings) if f"  {line}" not in announced_lines]
    lines = [f"setting changed  {line}" for line in settings]
    lines += [f"file written     {path}" for path in reply.changed_files]
    lines += [f"unit added       {unit}" for unit in reply.new_units]
    lines += [f"unit removed     {unit}" for unit in reply.removed_units]
    halted_units = held_back_units(reply)
    lines += [f"{stale_label:<17}{unit}" for unit in reply.stale_units if unit not in halted_units]
    for restart in (*reply.halts, *reply.deadlocked_restarts):
        sentence = f"{restart.unit}: {restart.why}"
        is_announced = any(line.endswith(sentence) for line in announced_lines)
        lines.append(f"held back        {restart.unit if is_announced else sentence}")
    lines += [
        f"unit changed     {unit} (down; its next start uses the new command line and files)"
        for unit in reply.changed_down_units
    ]
    if not announced_lines:
        lines += [
            f"name in use      {name} loses its last engine; kvtierctl rollback keeps it"
            for name in reply.lost_names
        ]
    if reply.pool_pending:
        lines.append("not in force     the pool's new size; the note says what brings it")
    if not lines:
        lines.append(
            "the settings are applied; no unit restarts"
            if reply.changed_settings
            else "nothing changed in what runs"
        )
    return [
        *lines,
        *_not_serving_lines(reply),
        *(note for note in _new_note_lines(reply) if note not in announced_lines),
    ]


def held_back_units(reply: pb.ReloadReply) -> set[str]:
    """Returns the units whose restart is halted or deadlocked."""
    return {restart.unit for restart in (*reply.halts, *reply.deadlocked_restarts)}


def _held_back_sentences(reply: pb.ReloadReply) -> list[str]:
    return [f"{each.unit}: {each.why}" for each in (*reply.halts, *reply.deadlocked_restarts)]


def _describe_cached_blocks(reply: pb.ReloadReply) -> str:
    if reply.cached_blocks == "kept" and reply.key_changes:
        return "NOT FOUND under new keys; they stay in the pool until they are evicted"
    fate = _CACHED_BLOCKS_TEXTS.get(reply.cached_blocks, reply.cached_blocks)
    return f"{fate}: {reply.cached_blocks_why}" if reply.cached_blocks_why else fate


def _describe_failed_requests(reply: pb.ReloadReply) -> list[str]:
    """Returns the requests that will fail and those that may, or else "none"."""
    lines = list(reply.failing_requests)
    if not lines and (risk := _describe_request_risk(reply)):
        lines.append(risk)
    lines += [f"POSSIBLE: {sentence}" for sentence in reply.cut_requests]
    return lines or ["none"]


def _describe_request_risk(reply: pb.ReloadReply) -> str:
    """Returns "POSSIBLE" with a reason, or "", for a change by which no request has to fail."""
    if reply.halts:
        return "POSSIBLE if the restart is forced: a change has already failed on another engine"
    if reply.deadlocked_restarts:
        return "POSSIBLE: engines that trade places must be down at the same time"
    if reply.other_engines:
        return "POSSIBLE: fewer engines than usual take over"
    return ""


def _not_serving_lines(reply: pb.ReloadReply) -> list[str]:
    return [f"not serving      {sentence}" for sentence in reply.not_serving]


def _new_note_lines(reply: pb.ReloadReply) -> list[str]:
    """Returns lines for the notes that the earlier plan did not have; kvtierctl plan shows all notes."""
    return [
        f"note: {note}" for note in merge_engine_notes(n for n in reply.notes if n not in reply.known_notes)
    ]
