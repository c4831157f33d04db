"""kvtierctl apply --cluster and rollback --cluster: preview on all hosts, sign, hand over, and wait."""

import dataclasses
import secrets
import socket
import tomllib
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

import typer
from google.protobuf import json_format

from kvtierd.base.clock import unix_seconds
from kvtierd.base.sanitize import sanitize
from kvtierd.base.wording import join_names
from kvtierd.cli.apply_text import cost_lines, setting_lines
from kvtierd.cli.common import is_interactive, operator_name, print_json, print_text, warn
from kvtierd.cli.interruption import set_interrupt_notice
from kvtierd.cli.revisions.nodes import ClusterNodes, find_cluster_file
from kvtierd.cli.revisions.own_copy import OwnCopy
from kvtierd.cli.revisions.wait import RevisionOutcome, wait_for_outcome
from kvtierd.cluster.certificates.bundle import can_operators_read
from kvtierd.control.messages import message_dict
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.errors import ClusterError, KvtierError, SettingsError, UsageError
from kvtierd.node.preview.drain_cost import shorten_drains_for_rollback
from kvtierd.revisions.main_file import text_of
from kvtierd.revisions.model import DRAFT_NUMBER, ClusterRevision, Content, HostReport, HostStage, Preview
from kvtierd.revisions.order import find_first_hosts
from kvtierd.revisions.proposal import Head, complete_revision, find_lost_names, is_signed_already
from kvtierd.rollout.verdict.checks import RolloutVerdict, Thresholds
from kvtierd.settings.copies import load_and_copy
from kvtierd.settings.difference import replaced_gateway_keys


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ClusterOptions:
    """The options of both verbs. Without ``wait``, ``limits`` has no window."""

    settings: Path | None
    ca: Path
    limits: Thresholds
    dry_run: bool
    yes: bool
    force: bool
    wait: bool
    as_json: bool
    takes_back: bool = False
    retired_names: Sequence[str] = ()


def apply_to_cluster(options: ClusterOptions, links: Sequence[str]) -> None:
    """Signs the CA's copy of the settings as the next revision. Raises ``KvtierError`` or ``typer.Exit``."""
    targets = dict(map(_parse_link, links))
    change = _ClusterChange(options)
    if own_keys := sorted(
        tomllib.loads(change.text.removeprefix("\ufeff")).get("node", {}).keys() & {"name", "address"}
    ):
        raise UsageError(
            f"{change.file} has [node] {join_names(own_keys)}, which can be right on one host only",
            hint="leave that out, or move it into that host's conf.d",
        )
    with change.nodes:
        head = change.nodes.find_head()
        change.copy.refuse_if_outdated(head, change.text)
        change.run(head, Content(number=head.number + 1, text=change.text, links=targets), is_rollback=False)


def _parse_link(text: str) -> tuple[str, str]:
    link, _, target = text.partition("=")
    if not link.startswith("/") or not target or not text.isprintable():
        raise UsageError(
            f"--link {sanitize(text)} is not /PATH=TARGET", hint="such as /data/weights/qwen3=qwen3-v2"
        )
    return str(Path(link)), target


def roll_cluster_back(options: ClusterOptions, to: int | None) -> None:
    """Signs earlier settings as the next revision, and restores the CA's copy. Raises as ``apply_to_cluster`` does."""
    change = _ClusterChange(options)
    with change.nodes:
        head = change.nodes.find_head()
        change.run(head, _choose_earlier_content(change.nodes, head, to), is_rollback=True)


def _choose_earlier_content(nodes: ClusterNodes, head: Head, to: int | None) -> Content:
    """Returns the content of revision ``to``, or that from before the last change. A second rollback goes no further."""
    if head.revision is None:
        raise ClusterError(
            "there is no revision to take back; nothing was changed",
            why="another CA has signed the earlier ones" if head.number else "the cluster has none",
            hint="edit the CA's copy, and run kvtierctl apply --cluster",
            code="rollback.no-earlier",
        )
    if to is None:
        return head.revision.content if head.revision.is_rollback else head.revision.earlier
    if to == 0 and nodes.fetch(1) is not None:
        return Content(number=0)
    if to > 0 and (revision := nodes.fetch(min(to, head.number + 1))) is not None:
        return revision.content
    raise ClusterError(
        f"no node that answers keeps revision {to}",
        hint="kvtierctl history --cluster",
        code="rollback.no-such-id",
    )


class _ClusterChange:
    """One run of either verb."""

    def __init__(self, options: ClusterOptions) -> None:
        set_interrupt_notice("nothing was changed")
        self._options = options
        self.file = find_cluster_file(options.settings, options.ca)
        settings, copies = load_and_copy(self.file)
        if not copies:
            raise UsageError(f"{self.file} is no regular file", hint="write the settings into one")
        self.text = text_of(copies[0])
        self._drop_ins = [copy.drop_in for copy in copies[1:]]
        self.nodes = ClusterNodes(settings.cluster, options.ca, self.file)
        self.copy = OwnCopy(self.file, self.nodes)
        self._voters = settings.cluster.voters
        self._report: dict[str, Any] = {"dry_run": options.dry_run}

    def run(self, head: Head, content: Content, *, is_rollback: bool) -> None:
        options = self._options
        draft = self._make_draft(head, content, is_rollback=is_rollback)
        previews = self.nodes.preview(draft)
        costs = {name: _cost_of(preview) for name, preview in previews.items() if not preview.obstacle}
        if is_rollback:
            for cost in costs.values():
                shorten_drains_for_rollback(cost)
        changed = list({s.key: s for cost in costs.values() for s in cost.changed_settings}.values())
        self._report |= {
            "changed_settings": [message_dict(setting) for setting in changed],
            "hosts": [{"name": name} | message_dict(cost) for name, cost in costs.items()],
            "left_out": [{"name": name, "why": why} for name, why in self._left_out(previews).items()],
        }
        if head.revision is not None and is_signed_already(head, content, previews):
            revision = head.revision
            state = "is under way" if head.is_under_way else "is in force: there is nothing to apply"
            self._print(f"revision {revision.number} has these settings, and {state}")
        else:
            revision = complete_revision(draft, head.number + 1, previews, setting_lines(changed))
            self._refuse_return_of_keys(changed, is_rollback=is_rollback)
            self._print(*_describe_change(changed, costs, previews))
        self._print(*(f"left out: {name}: {why}" for name, why in self._left_out(previews).items()))
        if self._drop_ins and not is_rollback:
            warn(f"a revision has only {self.file.name}, and not {join_names(self._drop_ins)} in conf.d")
        self._report["revision"] = revision.number
        if options.dry_run:
            self._print(
                *(
                    f"the name {name} is in use, and LOSES ITS LAST ENGINE"
                    for name in find_lost_names(previews)
                )
            )
            self._finish("dry run: nothing was changed")
            return
        if revision is not head.revision:
            refuse_minority(self._voters, self.nodes.answering, is_forced=options.force)
            revision = self._confirm(revision, previews, costs)
            self._hand_over(revision)
        if not is_rollback or self._restore_own_copy(content):
            self.copy.record_origin(revision)
        if options.wait:
            self._wait(revision)
        else:
            is_under_way = revision is not head.revision or head.is_under_way
            self._finish("kvtierctl status --cluster shows how far it is" if is_under_way else "")

    def _make_draft(self, head: Head, content: Content, *, is_rollback: bool) -> ClusterRevision:
        options = self._options
        return ClusterRevision(
            cluster=self.nodes.name,
            number=DRAFT_NUMBER,
            nonce=secrets.token_hex(16),
            author=f"{operator_name()}@{socket.gethostname()}",
            at_unix_seconds=unix_seconds(),
            content=content,
            earlier=head.proven,
            is_rollback=is_rollback,
            is_private=not can_operators_read(self.file),
            known_files=head.list_known_files(content),
            limits=options.limits,
            takes_back=options.takes_back,
            drops_own_edits=options.force,
        )

    def _left_out(self, previews: Mapping[str, Preview]) -> dict[str, str]:
        """Returns why each host will not take the revision now."""
        left_out = {name: preview.obstacle.text for name, preview in previews.items() if preview.obstacle}
        for name, error in self.nodes.silent.items():
            is_away = error.stable_code == "cluster.unreachable"
            later = f"{error.message}; it takes the revision as soon as a peer reaches it"
            left_out[name] = later if is_away else error.one_line()
        return left_out

    def _refuse_return_of_keys(self, changed: Sequence[pb.ChangedSetting], *, is_rollback: bool) -> None:
        """Raises ``SettingsError`` if the way back has an old key: whoever replaces one may be locking somebody out."""
        keys = replaced_gateway_keys(changed)
        if keys and is_rollback:
            raise SettingsError(
                f"nothing was changed: that would bring back the earlier {join_names(keys)}",
                hint="undo the other changes in the CA's copy, and run kvtierctl apply --cluster",
                code="rollback.old-key",
            )
        if keys and self._options.takes_back:
            raise SettingsError(
                f"nothing was changed: --rollback could bring back the earlier {join_names(keys)}",
                hint="leave out --rollback",
                code="rollback.old-key",
            )

    def _confirm(
        self, revision: ClusterRevision, previews: Mapping[str, Preview], costs: Mapping[str, pb.ReloadReply]
    ) -> ClusterRevision:
        """Asks what ``apply`` asks on one host, and returns the revision with the names that it may retire."""
        options = self._options
        may_ask = not options.yes and not options.as_json and is_interactive()
        loses_blocks = [name for name, cost in costs.items() if cost.cached_blocks == "lost"]
        if (
            may_ask
            and loses_blocks
            and not typer.confirm(f"Drop the blocks of {join_names(loses_blocks)} and apply?")
        ):
            raise KvtierError("not applied: nothing was changed", code="apply.declined")
        lost_names = find_lost_names(previews)
        for name in lost_names:
            if name in options.retired_names or revision.is_rollback:
                continue
            if not may_ask or not typer.confirm(f"Clients use {sanitize(name)}. Take its last engine away?"):
                raise KvtierError(
                    f"nothing was changed: clients use {name}, which would lose its last engine",
                    hint=f"add --retire {name} if that is meant",
                    code="apply.declined",
                )
        return revision.model_copy(update={"retired_names": tuple({*options.retired_names, *lost_names})})

    def _hand_over(self, revision: ClusterRevision) -> None:
        signed = self.nodes.sign(revision)
        way_back = ", and takes itself back if it proves bad" if revision.takes_back else ""
        verb = "rollback" if revision.is_rollback else "apply"
        set_interrupt_notice(
            f"revision {revision.number} goes on without this command{way_back}",
            f"kvtierctl {verb} --cluster --wait waits for it",
        )
        self.nodes.hand_over(signed)
        self._print(f"revision {revision.number} is signed, and the nodes pass it on")

    def _wait(self, revision: ClusterRevision) -> None:
        """Waits for the verdict and for a withdrawal, prints both, and raises ``typer.Exit``."""
        outcome = wait_for_outcome(self.nodes, revision, self._options.limits, is_quiet=self._options.as_json)
        self._print(*outcome.lines())
        self._report |= outcome.json_fields()
        if outcome.way_back is not None and self._restore_own_copy(revision.earlier):
            self.copy.record_origin(revision, is_way_back=True)
        self._finish(_describe_what_stays(revision, outcome))
        raise typer.Exit(1 if outcome.verdict in {RolloutVerdict.BAD, RolloutVerdict.UNPROVEN} else 0)

    def _restore_own_copy(self, content: Content) -> bool:
        """Puts the earlier text into the CA's copy, and returns whether that has worked."""
        if content.text is None:
            warn(f"undo the edit in {self.file} yourself: each host has gone back to a file of its own")
            return False
        try:
            if kept := self.copy.replace(content.text):
                self._print(f"{self.file} is restored too; what it had is kept as {kept}")
        except (OSError, SettingsError) as error:
            warn(f"undo the edit in {self.file} yourself: {getattr(error, 'why', error)}")
            return False
        return True

    def _print(self, *lines: str) -> None:
        if lines and not self._options.as_json:
            print_text(*lines)

    def _finish(self, line: str) -> None:
        if self._options.as_json:
            print_json(self._report)
        elif line:
            print_text(line)


def refuse_minority(voters: Sequence[str], answering: Collection[str], *, is_forced: bool) -> None:
    """Raises ``ClusterError`` where the other side of a split may have newer revisions, to which this one would lose."""
    silent = [name for name in voters if name not in answering]
    if 2 * len(silent) > len(voters) and not is_forced:
        raise ClusterError(
            f"nothing was changed: most voters do not answer: {join_names(silent)}",
            why="they may have a newer revision",
            hint="apply again when they are back; if they are off, --force signs it all the same",
            code="revision.no-majority",
        )


def _cost_of(preview: Preview) -> pb.ReloadReply:
    return json_format.ParseDict(preview.cost, pb.ReloadReply(), ignore_unknown_fields=True)


def _describe_change(
    changed: Sequence[pb.ChangedSetting], costs: Mapping[str, pb.ReloadReply], previews: Mapping[str, Preview]
) -> list[str]:
    """Returns the changed settings, the cost once for the hosts on which it is the same, and who tries it first."""
    lines = ["changed settings:", *(f"  {line}" for line in setting_lines(changed))] if changed else []
    hosts_by_cost: dict[tuple[str, ...], list[str]] = {}
    for name, cost in costs.items():
        on_host = pb.ReloadReply()
        on_host.CopyFrom(cost)
        on_host.ClearField("changed_settings")
        on_host.ClearField("lost_names")  # another host may take them over
        hosts_by_cost.setdefault(tuple(cost_lines(on_host)[1:]), []).append(name)
    for rows, names in hosts_by_cost.items():
        lines += [f"on {join_names(names, at_most=8)}:", *(rows or ["  no unit changes"])]
    waiting = {
        name: HostReport(revision_id="", stage=HostStage.WAITING, effect=previews[name].effect)
        for name in costs
    }
    if first := find_first_hosts(waiting):
        lines.append(f"it is tried first on {join_names(first)}")
    return lines


def _describe_what_stays(revision: ClusterRevision, outcome: RevisionOutcome) -> str:
    if outcome.way_back is not None:
        if outcome.way_back.verdict in {RolloutVerdict.BAD, RolloutVerdict.UNPROVEN}:
            return f"revision {revision.number} is withdrawn, but the way back is not finished: {outcome.way_back.why}"
        return f"revision {revision.number} is withdrawn: every host that answers runs the settings from before it"
    if outcome.verdict is RolloutVerdict.BAD:
        return "the bad settings stay in force where they were applied; kvtierctl rollback --cluster takes them back"
    if outcome.verdict is RolloutVerdict.UNPROVEN:
        hosts = join_names(outcome.applied_on, at_most=8) or "no host yet"
        return (
            f"the revision is in force on {hosts}, without proof; kvtierctl rollback --cluster takes it back"
        )
    return ""
