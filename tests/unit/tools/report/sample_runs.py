"""Results of benchmark runs, as reports read them."""

import json

from kvtierd.tools.load.counters import TierCounts, tier_hit_rates
from kvtierd.tools.load.measure import RequestRecord, summarize


def records(ttft=0.4, count=20, failed=0, prompt_tokens=1000):
    return [
        RequestRecord(
            number=n, conversation=str(n), turn=1, started_seconds=n * 0.5, lag_seconds=0.0, ttft_seconds=ttft + n * 0.001,
            e2e_seconds=ttft + 1, tpot_seconds=0.02, prompt_tokens=prompt_tokens, output_tokens=50, tokens_from="usage",
            cached_tokens=None, prompt_chars=4000, error="timeout" if n < failed else "",
            error_text="late" if n < failed else "",
        )
        for n in range(count)
    ]  # fmt: skip


def result(
    label, *, ttft=0.4, l1=0, l3=0, complete=True, counters=True, failed=0, prompt_tokens=1000, **settings
):
    after = TierCounts(((20_000, l1), (None, None), (20_000 - l1, l3)))
    before = TierCounts(((0, 0), (None, None), (0, 0)))
    return {
        "kind": "kvtierd-bench-run", "label": label, "complete": complete,
        "ended": "finished" if complete else "interrupted",
        "settings": {"concurrency": 4, "arrival": "closed", "rate": 0, "max_tokens": 50, "model": "m"} | settings,
        "sessions": {"planned": 20, "done": 20, "cut_off": 0}, "requests_not_sent": 0,
        "summary": summarize(records(ttft, failed=failed, prompt_tokens=prompt_tokens), [0.02] * 100, seconds=10.0),
        "tiers": {"source": "http://e/metrics, read as vllm", **tier_hit_rates(before, after)} if counters else None,
        "timeline": [
            {"seconds": 1.0, "looked_up": 1000, "l1": 0, "l2": None, "l3": 0},
            {"seconds": 2.0, "looked_up": 1000, "l1": 400, "l2": None, "l3": 500},
        ],
        "notes": [],
    }  # fmt: skip


COLD = result("no cache")
WARM = result("prefix cache + pool", ttft=0.1, l1=4_000, l3=6_000)


def run_directory(path, value):
    path.mkdir()
    (path / "result.json").write_text(json.dumps(value))
    (path / "requests.jsonl").write_text("".join(json.dumps(r.as_dict()) + "\n" for r in records()))
    return path
