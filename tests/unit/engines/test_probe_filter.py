from kvtierd.engines.hangs.probe_filter import ProbeFilter
from kvtierd.plan.engine import EngineObservation


def test_a_probe_that_is_sent_before_the_last_one_was_scraped_is_left_out_too():
    probes = ProbeFilter()
    probes.expect_probe()
    probes.expect_probe()
    seen = [probes.apply(EngineObservation(l1_query_tokens=n)).l1_query_tokens for n in (7, 14, 30)]
    assert seen == [0, 0, 16]
