"""An emulated Ascend driver, so that the real MemCache pool runs on a host without an NPU.

``build`` compiles the driver on demand; ``launch`` runs a command so that MemCache finds it; ``memory`` places the
pool's files. Only ``series = "emulated"`` uses this package: it is for development,
tests and the demo.

This package imports nothing by itself: ``launch`` runs before every emulated unit and must start fast.
"""

DEVICE_MEMORY_START = 0x1200_0000_0000
"""Memory that a process maps here counts as the device's, as does every address from 16 to 24 TiB."""

REDIRECT_LIBRARY = "libkvtierd_redirect.so"
"""The library that ``launch`` preloads, in the directory of the built driver."""
