"""Keeps a save from reading blocks that its request does not have.

The connector saves every missing key of a prompt, from a table that it never updates. Behind a sliding window, that
table has blocks which hold other tokens by now, or the null block after a hit. The scheduler marks such a save, and
the worker makes the connector skip those blocks in the way that it offers.
"""

from __future__ import annotations

from typing import Any, Final

from .protocol import NULL_BLOCK

_MARK: Final = (
    "kvtierd_owned_blocks"  # the table with the null block at each gap, and the tokens before the step
)


def mark_gaps(save: Any, owned_by_group: list[list[int]], earlier_tokens: int) -> None:
    """Marks the save if its table has the null block, or any block that the request no longer has in that place."""
    tables = getattr(save, "block_ids_by_group", None) or [save.block_ids]
    checked = [_keep_owned(table, owned) for table, owned in zip(tables, owned_by_group, strict=True)]
    if any(NULL_BLOCK in table for table in checked):
        setattr(save, _MARK, (checked, earlier_tokens))


def _keep_owned(table: list[int], owned: list[int]) -> list[int]:
    kept = [block if block == own else NULL_BLOCK for block, own in zip(table, owned, strict=False)]
    return kept + [NULL_BLOCK] * (len(table) - len(kept))


def skip_gaps_of_whole_blocks(save: Any, thread: Any) -> bool:
    """Makes the thread of saves skip a save's gaps. Returns false if it cannot, so that the save must be dropped."""
    if not hasattr(save, _MARK):
        return True
    splits_heads = getattr(getattr(thread, "worker", None), "tp_mismatch", False)
    if splits_heads or not hasattr(save, "skip_null_blocks_by_group"):
        return False
    tables, _ = getattr(save, _MARK)
    skipped = save.skip_null_blocks_by_group or [False] * len(tables)
    save.block_ids_by_group = tables
    save.skip_null_blocks_by_group = [
        skips or NULL_BLOCK in table for skips, table in zip(skipped, tables, strict=False)
    ]
    return True


def mask_gaps(compute_masks: Any, save: Any, *rest: Any, **named: Any) -> Any:
    """Takes a layer-wise save's gaps out of the connector's masks, which say for each group which blocks it saves."""
    masks = compute_masks(save, *rest, **named)
    if not hasattr(save, _MARK):
        return masks
    tables, _ = getattr(save, _MARK)
    return tuple(map(_mask_group, masks or [None] * len(tables), tables))


def _mask_group(mask: Any, table: list[int]) -> Any:
    if NULL_BLOCK not in table:
        return mask
    allowed = [] if mask is None else list(mask)
    allowed += [True] * (len(table) - len(allowed))  # the connector saves what lies beyond a mask
    return [bool(allows) and block != NULL_BLOCK for allows, block in zip(allowed, table, strict=False)]


def start_behind_gaps(save: Any) -> bool:
    """Makes a layer-wise save without masks leave out its request's hit. Returns false if it cannot.

    A request's later saves begin where the last one has ended, so their gaps are in blocks that no hit needs.
    """
    if not hasattr(save, _MARK):
        return True
    if not hasattr(save, "save_start_token"):
        return False
    _, earlier_tokens = getattr(save, _MARK)
    save.save_start_token = save.save_start_token or earlier_tokens
    return True
