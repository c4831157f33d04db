"""Signs a revision with the CA's key, and checks that signature. ``cryptography`` is loaded only for that."""

import base64
import zlib
from collections.abc import Callable
from pathlib import Path

from kvtierd.errors import ClusterError
from kvtierd.revisions.model import MAX_PAYLOAD_CHARS, ClusterRevision, SignedRevision

# No certificate begins like this, so the CA's signature on the one is never valid for the other.
_PURPOSE = b"kvtierd revision 1\n"


def sign_revision(revision: ClusterRevision, sign: Callable[[bytes], bytes]) -> SignedRevision:
    """Returns the revision with the signature that ``sign`` makes. Raises ``ClusterError`` if it is too large."""
    payload = base64.b64encode(zlib.compress(revision.encode()))
    if len(payload) > MAX_PAYLOAD_CHARS:
        raise ClusterError(
            "the settings are too large for a revision; nothing was changed",
            why=f"with the way back they take {len(payload) // 1024} KiB compressed, of {MAX_PAYLOAD_CHARS // 1024}",
            hint="move what concerns a single host into its conf.d",
            code="revision.too-large",
        )
    signature = base64.b64encode(sign(_PURPOSE + payload))
    return SignedRevision(payload=payload.decode(), signature=signature.decode())


def is_signed_by(signed: SignedRevision, ca_file: Path) -> bool:
    """Returns whether a CA of this file has signed the revision. Raises ``ClusterError`` if the file is unusable."""
    from kvtierd.cluster.certificates.authority import verify_signature

    try:
        signature = base64.b64decode(signed.signature, validate=True)
    except ValueError:
        return False
    return verify_signature(ca_file, _PURPOSE + signed.payload.encode(), signature)


def verify_revision(signed: SignedRevision, ca_file: Path, cluster: str) -> ClusterRevision:
    """Returns the revision if a CA of this file has signed it for this cluster. Raises ``ClusterError``."""
    if not is_signed_by(signed, ca_file):
        raise ClusterError(
            "the revision is not signed by a CA that this node trusts",
            hint="run kvtierctl apply --cluster in the directory of the cluster's present CA",
            code="revision.not-trusted",
        )
    revision = unpack_revision(signed)
    if revision.cluster != cluster:
        raise ClusterError(
            f"the revision is one of cluster {revision.cluster}, and this node is in {cluster}",
            code="revision.other-cluster",
        )
    return revision


def unpack_revision(signed: SignedRevision) -> ClusterRevision:
    """Returns a revision whose signature has been checked before. What a peer has sent could unpack to any size."""
    return ClusterRevision.decode(zlib.decompress(base64.b64decode(signed.payload)))
