"""What kvtierd delivers to the pool guard."""

from kvtierd_vllm.pool_guard import copies, identity, report
from pool_guard_stand_ins import take_over

from kvtierd.plan.engines.identity import format_identity_file
from kvtierd.plan.pool.lease import LEASE_FILE_NAME, LeaseTerms


def deliver_identity(provisional, whole):
    """Does what kvtierd does when the weights are hashed; with ``None``, what it does before a start."""
    identity.path = report.path.with_name("identity.json")
    if whole is None:
        identity.path.unlink(missing_ok=True)
    else:
        identity.path.write_text(format_identity_file(provisional, whole))


def deliver_lease(seconds, since_unix_seconds=0.0, earlier_seconds=copies.DEFAULT_LEASE_SECONDS):
    """Does what kvtierd does in its rounds."""
    terms = LeaseTerms(seconds, since_unix_seconds, min(seconds, earlier_seconds))
    report.path.with_name(LEASE_FILE_NAME).write_text(terms.format())


def open_access(access, whole_identity=""):
    """Delivers an identity and takes over. By default, keys stay as they are."""
    deliver_identity("", whole_identity)
    return take_over(access)
