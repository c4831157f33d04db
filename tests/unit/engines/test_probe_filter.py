from kvtierd.engines.hangs.probe_filter import ProbeFilter
from kvtierd.plan.engine import EngineObservation


def test_a_probe_that_is_sent_before_the_last_one_was_scraped_is_left_out_too():
    probes = ProbeFilter()
    probes.expect_probe()
    probes.expect_probe()
    seen = [probes.apply(EngineObservation(l1_query_tokens=n)).l1_query_tokens for n in (7, 14, 30)]
    assert seen == [0, 0, 16]


def test_the_probes_of_the_engine_and_of_a_rank_in_one_scrape_are_left_out_but_no_request():
    probes = ProbeFilter()

    def count_requests(total):
        return probes.apply(EngineObservation(ttft_buckets={1.0: total})).ttft_buckets[1.0]

    probes.expect_probe()
    probes.expect_probe()
    assert [count_requests(2), count_requests(3)] == [0, 1]


def test_a_probes_response_that_is_scraped_after_its_first_token_is_no_request():
    probes = ProbeFilter()

    def count_served(first_tokens, responses):
        seen = EngineObservation(ttft_buckets={1.0: first_tokens}, responses={"200": responses})
        return probes.apply(seen).responses["200"]

    assert count_served(5, 5) == 5
    probes.expect_probe()
    assert [count_served(6, 5), count_served(6, 6), count_served(7, 7)] == [5, 5, 6]
