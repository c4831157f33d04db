"""Makes the next revision from what the nodes have answered, or refuses it. Pure."""

import collections
import dataclasses
from collections.abc import Mapping

from kvtierd.base.wording import join_names
from kvtierd.errors import ClusterError
from kvtierd.revisions.main_file import digest_of
from kvtierd.revisions.model import (
    MAX_CHANGES,
    MAX_KNOWN_FILES,
    NOT_ALLOWED,
    OWN_EDITS,
    OWN_EDITS_HINT,
    ClusterRevision,
    Content,
    Preview,
    Progress,
)
from kvtierd.revisions.order import has_ended
from kvtierd.settings.quoting import hidden_in_tables
from kvtierd.settings.syntax import SyntaxFault, parse_toml


@dataclasses.dataclass(frozen=True, slots=True)
class Head:
    """The cluster's newest revision.

    Attributes:
        number: 0 if there is none.
        revision: ``None`` also if another CA has signed it, as before the CA was replaced.
        progress: What the nodes that hold it say of it.
    """

    number: int = 0
    revision: ClusterRevision | None = None
    progress: tuple[Progress, ...] = ()

    @property
    def has_failed(self) -> bool:
        is_settled = any(
            each.report and each.report.is_settled and not each.failure for each in self.progress
        )
        return not is_settled and any(each.failure for each in self.progress)

    @property
    def is_withdrawn(self) -> bool:
        return self.revision is not None and self.revision.takes_back and self.has_failed

    @property
    def wanted_text(self) -> str | None:
        """What the hosts run, or are on their way to; ``None`` if each has a file of its own."""
        if self.revision is None:
            return None
        return (self.revision.earlier if self.is_withdrawn else self.revision.content).text

    @property
    def has_rival(self) -> bool:
        return len({held for each in self.progress for held in each.held}) > 1

    @property
    def is_under_way(self) -> bool:
        return any(not has_ended(each.nodes, each.reports, each.absent) for each in self.progress)

    @property
    def proven(self) -> Content:
        """What the cluster runs that has passed its trial. A revision that is replaced before that counts as withdrawn."""
        if self.revision is None:
            return Content(number=self.number)
        has_passed = any(each.is_past_trial for each in self.progress) and not (
            self.has_failed or self.has_rival
        )
        return self.revision.content if has_passed else self.revision.earlier

    def list_known_files(self, content: Content) -> tuple[str, ...]:
        """Returns the digests of the files that revisions have brought or replaced, for a revision with this content.

        A digest confirms guesses, and also reaches hosts that join later. So the list begins anew when a hidden value
        is no longer in the texts that go with it.
        """
        if self.revision is None:
            return ()
        proven = self.proven
        hidden_before = _find_hidden_values(self.revision.content, self.revision.earlier)
        loses_hidden_value = not hidden_before <= _find_hidden_values(content, proven)
        if loses_hidden_value:
            # Until a revision has passed its trial, hosts still have the file from before the first one.
            return self.revision.known_files if proven.text is None else (digest_of(proven.text),)
        text = self.revision.content.text
        newest = [] if text is None else [digest_of(text)]
        older = [digest for digest in self.revision.known_files if digest not in newest]
        return (*older, *newest)[-MAX_KNOWN_FILES:]


def _find_hidden_values(*contents: Content) -> set[str]:
    """Returns what may be a secret in the texts. A text that is not TOML counts as a whole."""
    hidden = set[str]()
    for text in filter(None, (content.text for content in contents)):
        tables = parse_toml(text.removeprefix("\ufeff"))
        hidden.update([text] if isinstance(tables, SyntaxFault) else hidden_in_tables(tables))
    return hidden


def is_signed_already(head: Head, content: Content, previews: Mapping[str, Preview]) -> bool:
    """Returns whether the newest revision has this content, and either is on its way or has left nothing to do."""
    if (
        head.revision is None
        or head.revision.content.text != content.text
        or head.has_failed
        or head.has_rival
    ):
        return False
    has_other_links = not content.links.items() <= head.revision.content.links.items()
    if has_other_links or any(preview.has_own_edits for preview in previews.values()):
        return False
    has_work = any(
        preview.effect.units or preview.cost.get("changedSettings") for preview in previews.values()
    )
    return head.is_under_way or not has_work


def find_lost_names(previews: Mapping[str, Preview]) -> list[str]:
    """Returns the served names in use that no host would serve any more. One host alone cannot see that."""
    in_use = {name for preview in previews.values() for name in preview.names_in_use}
    return sorted(in_use.difference(*(preview.names_after for preview in previews.values())))


def complete_revision(
    draft: ClusterRevision, number: int, previews: Mapping[str, Preview], changes: list[str]
) -> ClusterRevision:
    """Returns the draft as the revision to sign. Raises ``ClusterError`` if a host would refuse it, or lose its edits."""
    _refuse_obstacles(previews)
    if not draft.is_rollback:
        _refuse_unknown_links(previews, draft.content.links)
    known = draft.known_files or _find_common_file(previews)
    if not draft.drops_own_edits:
        _refuse_own_edits(previews, known, draft.content.text)
    if len(changes) > MAX_CHANGES:
        changes = [*changes[: MAX_CHANGES - 1], f"and {len(changes) - MAX_CHANGES + 1} more"]
    return ClusterRevision.model_validate(
        dict(draft) | {"number": number, "changes": changes, "known_files": known}
    )


def _find_common_file(previews: Mapping[str, Preview]) -> tuple[str, ...]:
    """Returns the digest of the file that most hosts have, which the first revision takes for the cluster's."""
    counts = collections.Counter(preview.file_digest for preview in previews.values() if preview.file_digest)
    return tuple(digest for digest, count in counts.items() if 2 * count > counts.total())


def _refuse_obstacles(previews: Mapping[str, Preview]) -> None:
    """Raises the first obstacle. A host that allows no revisions is only passed over, unless none does."""
    obstacles = {name: preview.obstacle for name, preview in previews.items() if preview.obstacle}
    refusals = {name: obstacle for name, obstacle in obstacles.items() if obstacle.code != NOT_ALLOWED}
    if len(obstacles) == len(previews):
        refusals = refusals or obstacles
    if not refusals:
        return
    first = next(iter(refusals.values()))
    names = [name for name, obstacle in refusals.items() if obstacle == first]
    others = [name for name in refusals if name not in names]
    also = f"; {join_names(others)} would refuse it too" if others else ""
    raise ClusterError(
        f"nothing was changed: {join_names(names)}: {first.message}{also}",
        why=first.why,
        hint=first.hint,
        code=first.code,
    )


def _refuse_unknown_links(previews: Mapping[str, Preview], links: Mapping[str, str]) -> None:
    """Raises ``ClusterError`` if a host would take the revision without its links, or none has one of them."""
    found = {name: preview.links for name, preview in previews.items() if not preview.obstacle}
    if links and (too_old := [name for name, known in found.items() if known is None]):
        message = f"nothing was changed: kvtierd on {join_names(too_old)} is too old to switch a link"
        raise ClusterError(message, hint="upgrade it", code="revision.unknown-link")
    if unknown := sorted(set(links).difference(*filter(None, found.values()))):
        message = f"nothing was changed: no host has the link {unknown[0]} and its target"
        raise ClusterError(message, hint="name it as the engine's model does", code="revision.unknown-link")


def _refuse_own_edits(previews: Mapping[str, Preview], known: tuple[str, ...], text: str | None) -> None:
    harmless = {"", *known, *([] if text is None else [digest_of(text)])}
    edited = [
        name
        for name, preview in previews.items()
        if preview.has_own_edits or (preview.has_own_edits is None and preview.file_digest not in harmless)
    ]
    if edited:
        raise ClusterError(
            f"nothing was changed: the settings file of {join_names(edited)} has edits of its own",
            why="the revision would drop them",
            hint=OWN_EDITS_HINT,
            code=OWN_EDITS,
        )
