"""An SGLang plugin that gives the engine the admin key which kvtierd has drawn, unless the operator gives it one.

Without an admin key, every client can empty the caches and the pool, and abort the requests of all others. SGLang reads
only one ``--config`` file, which may be the operator's, and a drawn key is in no plan and so in no planned variable.

This file is copied into the engine's work directory and runs in the engine's Python, so it imports nothing of kvtierd.
``kvtierd_sglang.patch_plan`` decides when. SGLang loads its plugins before it reads its options.
"""

from __future__ import annotations

import os
from pathlib import Path

KEY_FILE = "admin-key.yaml"  # in the work directory; as a --config file, SGLang requires this extension
KEY_VARIABLE = "SGLANG_ADMIN_API_KEY"  # SGLang's option wins over it
MARKER_NAME = "key-patch.loaded"  # in the work directory; it tells kvtierd that the patch is in force


def register() -> None:
    work_dir = Path(__file__).parents[2]
    if not os.environ.get(KEY_VARIABLE):
        os.environ[KEY_VARIABLE] = (work_dir / KEY_FILE).read_text(encoding="ascii").split()[-1]
    (work_dir / MARKER_NAME).touch()
