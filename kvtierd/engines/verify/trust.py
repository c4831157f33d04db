"""Decides from an engine's proofs whether its clients get the pool, and when it is proved again. No I/O.

No proof, no pool: clients get it once a proof is right, or too noisy to tell, and lose it when a hit is off.
Off hits add up over the proofs until they convict, and each later proof without one takes one off the count.
"""

import enum
from typing import Final, NamedTuple

from kvtierd.engines.verify.comparison import OFF_HITS_TO_CONVICT
from kvtierd.node.stores.hit_proofs import ProofRecord, ProofVerdict

# Where clients would have the pool while further proofs are made.
OFF_HITS_TO_CONVICT_EXPOSED: Final = 2
FIRST_RETRY_SECONDS: Final = 5.0
_MAX_DOUBLINGS: Final = 20


class ProofFinding(NamedTuple):
    """What one proof has found.

    Attributes:
        saved: As in ``ProofRecord``.
        had_clients: Others may have used the engine by the end.
        is_too_noisy: No hit was off, but the noise would have hidden that.
        lacks_pool: It is not needed only while the engine has no pool.
        is_cut_short: A request has failed or got no answer in time, so a probe may have ended the engine.
    """

    verdict: ProofVerdict
    detail: str
    saved: tuple[int, int] | None = None
    had_clients: bool = False
    off_hits: int = 0
    is_too_noisy: bool = False
    is_l1_wrong: bool = False
    lacks_pool: bool = False
    is_cut_short: bool = False


class Protection(enum.Enum):
    """What an engine's guard can do for its clients while its hits are in doubt."""

    NONE = enum.auto()  # it has no guard, or one that cannot take all steps of the proof
    NO_HITS = enum.auto()  # its running requests go on using the pool
    NO_POOL = enum.auto()


def add_finding(record: ProofRecord, finding: ProofFinding, protection: Protection) -> ProofRecord:
    """Returns the record after this finding."""
    can_withhold = protection is not Protection.NONE
    is_clean = finding.verdict is ProofVerdict.RIGHT or finding.is_too_noisy
    off_hits = max(0, record.off_hits + finding.off_hits - is_clean)
    to_convict = OFF_HITS_TO_CONVICT if protection is Protection.NO_POOL else OFF_HITS_TO_CONVICT_EXPOSED
    verdict = finding.verdict
    detail = finding.detail
    if finding.off_hits and off_hits >= to_convict:
        verdict = ProofVerdict.WRONG
    elif off_hits and is_clean and can_withhold:
        verdict = ProofVerdict.UNDECIDED
        detail = f"hits of earlier proofs were off, and {off_hits} more must be right"
    if verdict is ProofVerdict.WRONG:
        off_hits = min(off_hits, 1)  # the caches are healed, so one long proof can clear it

    if verdict is ProofVerdict.NOT_NEEDED:
        is_trusted = not finding.lacks_pool
    else:
        # A proof that could not be made says nothing against an earlier one.
        is_trusted = not off_hits and (is_clean or record.is_open)
    is_overruled = record.is_overruled and verdict is not ProofVerdict.RIGHT
    is_withheld = can_withhold and not (is_trusted or is_overruled)
    has_failed = verdict is ProofVerdict.UNDECIDED and (off_hits > 0 or not is_clean)
    is_first_failure = has_failed and not (off_hits or record.failed_proofs)
    if verdict is ProofVerdict.WRONG and is_overruled:
        verdict = ProofVerdict.OVERRULED
    elif is_withheld and is_first_failure:
        verdict = ProofVerdict.WAITING  # for the second try, which follows in seconds

    changes = {
        "verdict": verdict,
        "detail": detail,
        "saved": finding.saved,
        "off_hits": off_hits,
        "failed_proofs": record.failed_proofs + 1 if has_failed else 0,
        "is_withheld": is_withheld,
        "is_overruled": is_overruled,
        "is_l1_wrong": finding.is_l1_wrong,
        "is_healed": False,
    }
    after = record.model_copy(update=changes)
    return after.model_copy(update={"was_open": record.was_open or after.is_open})


def seconds_until_next_proof(record: ProofRecord, prove_every_seconds: float) -> float:
    """Returns the pause after a proof. After one that has failed it is short, and doubles with each further one."""
    if not record.failed_proofs:
        return prove_every_seconds
    doublings = min(record.failed_proofs - 1, _MAX_DOUBLINGS)
    return min(prove_every_seconds, FIRST_RETRY_SECONDS * 2.0**doublings)
