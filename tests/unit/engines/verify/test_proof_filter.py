import math

from kvtierd.engines.verify.proof_filter import MAX_HIDDEN_REQUESTS, ProofFilter
from kvtierd.plan.engine import EngineObservation


def after(requests):
    return EngineObservation(
        l1_query_tokens=100 * requests,
        ttft_buckets={math.inf: requests},
        responses={"2xx": requests},
        progress=requests,
    )


def test_a_proof_is_no_traffic_but_it_is_progress():
    proofs = ProofFilter({})
    proofs.begin_proof(after(2))
    assert proofs.apply(after(5)) == after(2).model_copy(update={"progress": 5})
    proofs.end_proof(after(9))
    assert proofs.apply(after(8)).l1_query_tokens == 200, "a scrape from before the end"
    assert proofs.apply(after(10)) == after(3).model_copy(update={"progress": 10})
    assert ProofFilter(proofs.hidden).apply(after(10)).responses == {"2xx": 3}, "for the next daemon"


def test_among_many_requests_the_probes_stay_in():
    proofs = ProofFilter({})
    proofs.begin_proof(after(2))
    busy = after(3 + MAX_HIDDEN_REQUESTS)
    assert proofs.apply(busy) == busy
    proofs.end_proof(busy)
    assert proofs.apply(busy) == busy
