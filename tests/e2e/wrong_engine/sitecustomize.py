"""On the reference engine's PYTHONPATH, turns the sign of each block that it loads while ``$WRONG_WHILE`` exists.

With ``$END_AT_LOAD``, the engine ends instead.
"""

import os

from kvtierd_refengine.core import EngineCore

_start_running = EngineCore._start_running


def _start_with_wrong_blocks(core, sequence, loaded_blocks):
    if loaded_blocks and os.environ.get("END_AT_LOAD"):
        os._exit(1)
    if os.path.exists(os.environ["WRONG_WHILE"]):
        for block in sequence.blocks[sequence.l1_blocks :][:loaded_blocks]:
            block[:] = -block
    _start_running(core, sequence, loaded_blocks)


EngineCore._start_running = _start_with_wrong_blocks
