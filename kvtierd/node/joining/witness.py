"""Recognises a witness, a peer that only votes. It has no inventory or plan, so the settings must identify it."""

from kvtierd.cluster.certificates.validation import resolve_node_name
from kvtierd.errors import ClusterError
from kvtierd.settings import Settings


def is_witness(settings: Settings, *, required: bool = False) -> bool:
    """Returns whether ``[cluster] peers`` names this machine as a witness.

    With ``required``, it raises ``ClusterError`` if not.
    """
    name = resolve_node_name(settings)
    witnesses = [p.name for p in settings.cluster.peers if p.witness]
    if required and name not in witnesses:
        raise ClusterError(
            f"this machine ({name}) is no witness of the cluster",
            hint=f"witnesses in [cluster] peers: {', '.join(witnesses) or 'none'};"
            " without --witness it is a node like the others",
            code="cluster.no-witness",
        )
    return name in witnesses
