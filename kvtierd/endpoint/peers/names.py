"""The DNS names in a node's certificate, for both issuing and verification. Pure.

A certificate carries ``<node>``, ``<node>.<cluster>.kvtierd`` and the IP address. The long name is the one
verified, so that two clusters can share a CA. An externally issued certificate without a ``.kvtierd`` name is
matched by the plain name.
"""

import re
from collections.abc import Iterable

from kvtierd.errors import EndpointError

_SUFFIX = ".kvtierd"
_NODE = re.compile(r"[a-z0-9][a-z0-9._-]{0,62}")
_CLUSTER = re.compile(r"[a-z0-9][a-z0-9_-]{0,62}")


def certificate_names(node: str, cluster: str) -> tuple[str, str]:
    """Returns the DNS names for a node's certificate: ``<node>``, and the verified ``<node>.<cluster>.kvtierd``.

    Raises:
        EndpointError: (``endpoint.names``) a name has other characters than small letters, digits, ``.``, ``_`` and
            ``-``, or more than 63; or the cluster's has a dot, with which ``a.b`` of ``c`` would be ``a`` of ``b.c``.
    """
    if not _NODE.fullmatch(node):
        raise EndpointError(f"{node!r} cannot be a node's name in a certificate", code="endpoint.names")
    if not _CLUSTER.fullmatch(cluster):
        raise EndpointError(
            f"{cluster!r} cannot be a cluster's name in a certificate",
            hint="small letters, digits, '_' and '-', at most 63, no dot",
            code="endpoint.names",
        )
    return node, f"{node}.{cluster}{_SUFFIX}"


def operator_name(cluster: str) -> str:
    """Returns the name under which kvtierctl calls nodes from the CA's directory. No node's name can begin with "_"."""
    return f"_operator.{cluster}{_SUFFIX}"


def matches_node(dns_names: Iterable[str], node: str, cluster: str) -> bool:
    """Returns whether a (verified) certificate with these DNS names belongs to the node, ignoring their case.

    The plain name suffices only if no name ends in ``.kvtierd``. An invalid ``node`` or ``cluster`` raises
    ``EndpointError``.
    """
    carried = {name.lower() for name in dns_names}
    plain, full = certificate_names(node, cluster)
    if any(name.endswith(_SUFFIX) for name in carried):
        return full in carried
    return plain in carried


def dns_names(certificate: object) -> tuple[str, ...]:
    """Returns the DNS names in a result of ``SSLObject.getpeercert()``; empty without a certificate."""
    if not isinstance(certificate, dict):
        return ()
    return tuple(value for kind, value in certificate.get("subjectAltName", ()) if kind == "DNS")
