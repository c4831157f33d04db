"""Copy this file to ``torch.py``: its import fails where that of torch in an Ascend image does.

There torch loads torch_npu unless a variable says otherwise, and torch_npu needs the driver's libraries. The real pair
needs CANN. MemFabric 1.1.5 to 1.2.0 import torch, and the pool uses nothing of it.
"""

import ctypes
import os

if __name__ == "torch" and os.environ.get("TORCH_DEVICE_BACKEND_AUTOLOAD", "1") == "1":
    try:
        ctypes.CDLL("libascend_hal.so")
    except OSError as error:
        raise RuntimeError(
            "Failed to load the backend extension: torch_npu."
            " You can disable extension auto-loading with TORCH_DEVICE_BACKEND_AUTOLOAD=0."
        ) from ImportError(str(error))
