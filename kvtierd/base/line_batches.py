"""Groups lines of output into the messages of a stream."""

from collections.abc import Iterable, Iterator
from typing import Final

MAX_BATCH_CHARS: Final = 32 * 1024  # at four bytes each, half of what a message between peers may have


def group_lines(lines: Iterable[str], *, batched: bool) -> Iterator[list[str]]:
    """Yields the lines of each message: as many as fit if the reader takes batches, else one. A long line is alone."""
    max_chars = MAX_BATCH_CHARS if batched else 0
    batch: list[str] = []
    batch_chars = 0
    for line in lines:
        line_chars = len(line) + 1  # an empty line takes room too
        if batch and batch_chars + line_chars > max_chars:
            yield batch
            batch = []
            batch_chars = 0
        batch.append(line)
        batch_chars += line_chars
    if batch:
        yield batch
