"""Tells the communication libraries of an engine which network interface leads to its other hosts."""

from typing import Final

from kvtierd.plan.engine import EngineContext
from kvtierd.plan.remarks import Remarks

_VARIABLES: Final = ("GLOO_SOCKET_IFNAME", "TP_SOCKET_IFNAME", "HCCL_SOCKET_IFNAME")


def interface_env(context: EngineContext, remarks: Remarks) -> dict[str, str]:
    """Returns the variables that name ``context.nic`` for a multi-host engine; none if it is unknown.

    Without them Gloo goes by the host's name, which often resolves to loopback. So an unknown interface adds a note,
    unless the operator has set GLOO_SOCKET_IFNAME.
    """
    if context.nic is not None:
        return dict.fromkeys(_VARIABLES, context.nic)
    if "GLOO_SOCKET_IFNAME" not in context.env:
        address = context.addresses.get(context.node)
        why = (
            f"no interface of this host has the address {address}"
            if address
            else "this host's address is not known"
        )
        remarks.note(
            "engine.nic-unknown",
            f"{why}: {', '.join(_VARIABLES)} are not set, and the libraries choose an interface themselves."
            " Write [node] nic",
        )
    return {}
