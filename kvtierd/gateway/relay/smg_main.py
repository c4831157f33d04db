"""Runs SMG. Usage: ``smg_main.py FD``, where it writes why it has failed. Its keys come as a line of JSON on standard input.

This runs in the gateway's interpreter, which need not have kvtierd.
"""

from __future__ import annotations

import ctypes
import json
import os
import signal
import sys
from typing import NoReturn

EXIT_CONFIG = 78  # a restart cannot help
_PR_SET_PDEATHSIG = 1


def _fail(reason: str, status: int = EXIT_CONFIG) -> NoReturn:
    os.write(int(sys.argv[1]), reason.encode())
    sys.exit(status)


def main() -> None:
    relay_pid = os.getppid()
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)  # also if SMG hangs
    start = json.loads(sys.stdin.readline())
    if os.getppid() != relay_pid:
        return  # it has ended before the signal was set
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        del os.environ[name]
    os.environ["HTTP_PROXY"] = start["proxy_url"]
    try:
        from smg.router import Router
        from smg.router_args import RouterArgs
    except ImportError as error:
        sys.stderr.write(f"ERROR: {error}\n")
        _fail("not-installed")
    try:
        admin = ("kvtierd", "kvtierd", start["admin_key"], "admin")
        arguments = RouterArgs(**start["options"], control_plane_api_keys=[admin])
        # SMG removes an unlisted worker by address after this time, also one that has been listed again since.
        # kvtierd drains engines itself. RouterArgs has no such field, but passes on every attribute.
        vars(arguments)["drain_settle_secs"] = 0
        Router.from_args(arguments).start()
    except TypeError as error:
        _fail(f"this version of SMG is not supported ({error}); use 1.13")
    except ValueError as error:
        _fail(f"SMG rejects the settings in [gateway]: {error}")
    except RuntimeError as error:
        _fail(f"SMG failed: {error}", 1)


if __name__ == "__main__":
    main()
