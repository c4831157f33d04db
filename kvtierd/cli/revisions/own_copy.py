"""The operator's copy of the cluster's settings, and the revision that it comes from."""

import contextlib
import itertools
from pathlib import Path

from kvtierd.base.files import write_atomic
from kvtierd.base.wording import join_names
from kvtierd.cli.common import warn
from kvtierd.cli.revisions.nodes import ClusterNodes
from kvtierd.errors import ClusterError, StateError
from kvtierd.revisions.main_file import digest_of, text_of
from kvtierd.revisions.model import ClusterRevision, JsonMessage, Line, Number
from kvtierd.revisions.own_copy import count_differences, find_undone_keys, may_predate, merge_edits
from kvtierd.revisions.proposal import Head
from kvtierd.settings.copies import copy_settings_files
from kvtierd.settings.restore import replace_file

FETCH_HINT = "kvtierctl revisions fetch brings the copy up to date and keeps your edit; then apply again"
MAX_NAMED_KEYS = 5


class _Origin(JsonMessage):
    """A revision, or the way back from it. The nonce tells it from another that was signed under its number."""

    number: Number
    nonce: Line
    is_way_back: bool = False


class OwnCopy:
    """A hidden file beside it has its origin."""

    def __init__(self, file: Path, nodes: ClusterNodes) -> None:
        self._file = file
        self._nodes = nodes
        self._origin_file = file.with_name(f".{file.name}.revision")

    def record_origin(self, revision: ClusterRevision, *, is_way_back: bool = False) -> None:
        origin = _Origin(number=revision.number, nonce=revision.nonce, is_way_back=is_way_back)
        try:
            write_atomic(self._origin_file, origin.encode())
        except StateError as error:
            warn(f"the copy's revision is not recorded: {error.message_with_reason()}")

    def refuse_if_outdated(self, head: Head, text: str) -> None:
        """Raises ``ClusterError`` if signing the text would undo what its author may never have seen."""
        newest = head.wanted_text
        if head.revision is None or newest is None or digest_of(newest) == digest_of(text):
            return
        number, base = self._find_base(head, text)
        if base is None and number == 0:
            why = "it has no record of its revision, and differs in a setting that the first one has changed"
        elif base is None:
            why = f"its revision {number} has lost to another of that number, or the nodes no longer keep it"
        else:
            is_way_back = head.is_withdrawn and base == head.revision.content.text
            keys = find_undone_keys(base, newest, text, is_way_back=is_way_back)
            if not keys:
                return
            named = join_names(keys, at_most=MAX_NAMED_KEYS)
            if is_way_back:
                why = f"it still has {named} of the withdrawn revision {number}"
            else:
                why = f"it comes from revision {number}, and would undo the later change of {named}"
        raise ClusterError(
            f"nothing was changed: {self._file} is out of date",
            why=why,
            hint=FETCH_HINT,
            code="revision.outdated-copy",
        )

    def fetch(self, head: Head) -> tuple[Path | None, bool]:
        """Returns where the earlier content is kept if that has changed, and whether the copy's edits are still in it."""
        newest = head.wanted_text
        if head.revision is None or newest is None:
            raise ClusterError(
                "there is no signed text to fetch",
                why="each host has a file of its own",
                hint="kvtierctl apply --cluster signs this copy",
                code="revision.no-text",
            )
        text = text_of(copy_settings_files(self._file)[0])
        _, base = self._find_base(head, text)
        merged = None if base is None else merge_edits(base, newest, text)
        kept = self.replace(newest if merged is None else merged)
        self.record_origin(head.revision, is_way_back=head.is_withdrawn)
        return kept, merged is not None or kept is None

    def replace(self, text: str) -> Path | None:
        """Returns where the earlier content is kept, if it differs. Raises ``OSError`` or ``SettingsError``."""
        present = copy_settings_files(self._file)[0]
        if text_of(present) == text:
            return None
        return replace_file(
            self._file, present.model_copy(update={"content": text.encode()}), keeps_backup=True
        )

    def _find_base(self, head: Head, text: str) -> tuple[int, str | None]:
        """Returns the number and the text of the revision that the copy comes from; no text if that is gone."""
        origin = None
        with contextlib.suppress(OSError, ClusterError):
            origin = _Origin.decode(self._origin_file.read_bytes())
        if origin is not None:
            revision = self._nodes.fetch(origin.number)
            if revision is None or revision.nonce != origin.nonce:
                return origin.number, None
            if (base := (revision.earlier if origin.is_way_back else revision.content).text) is not None:
                return origin.number, base
        return self._guess_base(head, text)

    def _guess_base(self, head: Head, text: str) -> tuple[int, str | None]:
        """For a copy without a record, such as a colleague's first one: the latest of the texts that are most like it.

        No node keeps a signed text from before the first revision, so for a copy of that time it returns 0 and none.
        """
        fetched = itertools.takewhile(bool, map(self._nodes.fetch, range(head.number, 0, -1)))
        kept = [each for each in fetched if each is not None]
        texts = [
            (head.number, head.wanted_text),
            *((each.number, each.content.text) for each in kept),
        ]
        known = [(number, base) for number, base in texts if base is not None]
        number, base = min(known, key=lambda pair: count_differences(pair[1], text))
        first_changes = [each.changes for each in kept if each.number == number and each.earlier.text is None]
        if any(may_predate(text, base, changes) for changes in first_changes):
            return 0, None
        return number, base
