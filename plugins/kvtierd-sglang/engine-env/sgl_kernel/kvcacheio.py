"""Copies of KV between the device's pool and the host's: here both are plain memory."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch

from sgl_kernel import absent


def transfer_kv_direct(
    src_layers: Sequence[torch.Tensor],
    dst_layers: Sequence[torch.Tensor],
    src_indices: torch.Tensor,
    dst_indices: torch.Tensor,
    page_size: int,
) -> None:
    """Copy the tokens at ``src_indices`` of every layer to ``dst_indices``."""
    taken = src_indices.cpu().long()
    put = dst_indices.cpu().long()
    for source, target in zip(src_layers, dst_layers, strict=True):
        target[put] = source[taken]


# npu_memcache stores whole pages, so it needs the host's pool in the layout page_first_direct: one tensor for keys and
# one for values, each indexed by [page, layer, token of the page]. The device's pool has a tensor a layer, by [token].


def transfer_kv_all_layer_direct_lf_pf(
    src_ptrs: Sequence[torch.Tensor],
    dst_ptrs: Sequence[torch.Tensor],
    src_indices: torch.Tensor,
    dst_indices: torch.Tensor,
    page_size: int,
) -> None:
    """Copy tokens from the device to the host. ``src_ptrs`` are the keys of all layers, then their values."""
    tokens = src_indices.long()
    (pages, offsets) = _in_pages(dst_indices, page_size)
    layers = len(src_ptrs) // len(dst_ptrs)
    for number, source in enumerate(src_ptrs):
        part, layer = divmod(number, layers)
        dst_ptrs[part][pages, layer, offsets] = source[tokens]


def transfer_kv_per_layer_direct_pf_lf(
    src_ptrs: Sequence[torch.Tensor],
    dst_ptrs: Sequence[torch.Tensor],
    src_indices: torch.Tensor,
    dst_indices: torch.Tensor,
    layer_id: int,
    page_size: int,
) -> None:
    """Copy the keys and values of one layer from the host to the device."""
    pages, offsets = _in_pages(src_indices, page_size)
    tokens = dst_indices.long()
    for source, target in zip(src_ptrs, dst_ptrs, strict=True):
        target[tokens] = source[pages, layer_id, offsets]


def _in_pages(indices: torch.Tensor, page_size: int) -> tuple[torch.Tensor, torch.Tensor]:
    """The page of each token, and its place in that page."""
    return indices.long() // page_size, indices.long() % page_size


def __getattr__(name: str) -> Callable[..., Any]:
    if name.startswith("__"):
        raise AttributeError(name)
    return absent(f"kvcacheio.{name}")
