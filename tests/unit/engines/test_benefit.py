"""The counters of real engines, the tracker's life cycle, and the advice."""

from pathlib import Path

import pytest
from kvtierd_sglang.metrics import observe
from kvtierd_vllm.metrics import read_metrics

from kvtierd.engines.benefit.report import advise, benefit_reports
from kvtierd.engines.benefit.tracker import MAX_AGE_SECONDS, BenefitTracker
from kvtierd.observe.benefit import Benefit
from kvtierd.plan.engine import EngineObservation
from tests.support.full_snapshot import engine, snapshot

RECORDED = Path(__file__).parents[2] / "fixtures" / "engines"
FIELDS = (
    "ttft_count",
    "ttft_sum_seconds",
    "prefill_computed_tokens",
    "prefill_local_tokens",
    "prefill_l3_tokens",
)


@pytest.mark.parametrize(
    ("read", "name", "expected"),
    [
        (read_metrics, "vllm/metrics.txt", [10, 0.795, 10408, 7296, 7296]),
        (observe, "sglang/metrics-storage-hit.txt", [4, 0.439, 42, 2496, 4992]),
    ],
)
def test_real_engines_export_what_is_needed(read, name, expected):
    seen = read((RECORDED / name).read_text())
    assert [getattr(seen, field) for field in FIELDS] == pytest.approx(expected, abs=0.001)


@pytest.mark.parametrize(
    ("at", "mode", "kept"),
    [
        (200, {"instance": "2"}, False),
        (200, {"instance": "2", "uses_pool": False}, True),
        (200 + MAX_AGE_SECONDS, {"instance": "1"}, False),
    ],
)
def test_how_long_a_verdict_lasts(at, mode, kept):
    tracker = BenefitTracker()
    for count in range(80):
        hits, misses = count // 2, (count + 1) // 2
        totals = (count, 0.1 * hits + 0.4 * misses, 1000 * misses, 0, 1000 * hits)
        seen = EngineObservation(**dict(zip(FIELDS, totals, strict=True)))
        tracker.record_scrape(count, seen, instance="1")
    assert tracker.benefit.hit_saving_seconds == pytest.approx(0.3)
    tracker.record_scrape(at, seen, **mode)
    assert (tracker.benefit is not None) == kept


@pytest.mark.parametrize(
    ("benefit", "hit_rates", "expected"),
    [
        (Benefit("pays"), {0.5: 0.2, 1: 0.4, 2: 0.41, 4: 0.7}, "grow: 4"),
        (Benefit("pays"), {0.5: 0.4, 1: 0.4, 2: 0.4, 4: 0.4}, "shrink"),
        (Benefit("harms"), {1: 0.4, 2: 0.8}, 'args.l3 = "off"'),
        (Benefit("harms", min_load_tokens=512, min_load_setting="args.x"), {}, "args.x = 512"),
        (Benefit(reason="few-hits"), {}, "kvtierctl verify engine-e0"),
        (Benefit(reason="slow-but-busy"), {}, 'args.l3 = "off"'),
        (Benefit(reason="inconclusive"), {}, "bench compare"),
    ],
)
def test_advice(benefit, hit_rates, expected):
    assert expected in advise(engine(), benefit, hit_rates)


def test_the_price_is_of_the_whole_pool():
    both = tuple(engine(n, benefit=Benefit("pays", saved_ratio=2.0)) for n in range(2))
    assert "16GiB" in benefit_reports(snapshot(engines=both))[0].summary.replace(" ", "")
