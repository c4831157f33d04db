"""Works out which of the visible cards SGLang's ranks take."""

from typing import Final

from kvtierd.plugin_api import Remarks
from kvtierd_sglang.flags import PIPELINE_FLAGS, TENSOR_FLAGS, SglangOptions

CARD_FLAGS: Final = ("base-gpu-id", "gpu-id-step")
_MAX_RANKS: Final = 64  # more than any host has


def card_indexes(options: SglangOptions, ranks_here: int) -> tuple[int, ...]:
    """Returns for each rank of this host, up to 64, its card's index among the visible ones, by SGLang's formula."""
    base = options.number("base-gpu-id", default=0)
    step = options.number("gpu-id-step")
    stage_size = options.number(*TENSOR_FLAGS)
    replica_size = stage_size * options.number(*PIPELINE_FLAGS)
    indexes = []
    for rank in range(min(ranks_here, _MAX_RANKS)):
        replica, rank_in_replica = divmod(rank, replica_size)
        stage, tensor_rank = divmod(rank_in_replica, stage_size)
        # The step does not apply between pipeline stages.
        indexes.append(base + replica * replica_size * step + stage * stage_size + tensor_rank * step)
    return tuple(indexes)


def check_card_flags(options: SglangOptions, ranks_here: int, devices: int, remarks: Remarks) -> None:
    """Notes flags by which the engine would ask for a card that it does not see."""
    given = " and ".join(name for name in CARD_FLAGS if name in options.flags)
    if given and devices and max(card_indexes(options, ranks_here)) >= devices:
        remarks.note(
            "engine.device-offset",
            f"with {given} it asks for a card beyond the {devices} that it sees;"
            f" remove {given}, and name the cards in devices",
        )
