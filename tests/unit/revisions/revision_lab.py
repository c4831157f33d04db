"""Revisions for tests."""

import secrets

from kvtierd.revisions.model import ClusterRevision, Content
from kvtierd.rollout.verdict.checks import Thresholds

LIMITS = Thresholds(60, 0, 0, 1, 0, 1, 0)


def make_revision(number, text="[pool]\n", **fields):
    values = {
        "cluster": "lab",
        "nonce": secrets.token_hex(16),
        "author": "operator@laptop",
        "at_unix_seconds": 1e9,
        "content": Content(number=number, text=text),
        "earlier": Content(number=max(number - 1, 0)),
        "limits": LIMITS,
    }
    return ClusterRevision(number=number, **values | fields)
