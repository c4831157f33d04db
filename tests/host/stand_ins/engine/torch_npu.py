"""Stands in for torch_npu. Importing it needs CANN's environment and the driver's library, which opens the cards."""

import ctypes
import os
import sys

for variable in ("ASCEND_HOME_PATH", "ASCEND_OPP_PATH"):
    if not os.path.isdir(os.environ.get(variable, "")):
        raise ImportError(f"{variable} is not set. Run 'source set_env.sh' in the CANN installation path.")
try:
    for library in ("libhccl.so", "libdrvdsmi_host.so"):
        ctypes.CDLL(library)
except OSError as error:
    raise ImportError(str(error)) from None


def set_device():
    """Takes the visible dies and their memory."""
    sys.path.append("/usr/local/Ascend/driver/lib64")
    import ascend_hal

    try:
        dies = ascend_hal.open_cards()
        if visible := os.environ.get("ASCEND_RT_VISIBLE_DEVICES"):
            dies = [dies[int(index)] for index in visible.split(",")]
        code = ascend_hal.ask("allocate", dies) if dies else 507899
    except OSError:
        code = 507899
    except IndexError:
        code = 107001
    if code == 207001:
        raise RuntimeError("NPU out of memory. Tried to allocate 53.71 GiB")
    if code:
        raise RuntimeError(f"Initialize: NPU function error: aclrtSetDevice, error code is {code}")
