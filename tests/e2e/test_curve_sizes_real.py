"""The hit rates that a running kvtierd predicts from a sample, against what real pools of those sizes then show.

``CURVE_PICTURE=docs/hit-rate-curve.svg pytest -s tests/e2e/test_curve_sizes_real.py`` also draws the manual's picture.
"""

import hashlib
import itertools
import os
import random
import time

import pytest

from tests.support.nodes import RealNode
from tests.support.real_tier import RealTier

pytestmark = [pytest.mark.workload, pytest.mark.real, pytest.mark.timeout(1800)]

POOL_MIB = 128
REQUESTS = 12_000
DOCUMENTS = 2500
# Seconds of traffic stand for hours: MemCache would evict only every 5 s, and keep what was read in the last 10 s.
SETTINGS = {
    "meta": {"lease_ttl": "1ms", "conf": {"ock.mmc.evict_check_interval_seconds": "0"}},
    "policy": {"dry_run": True},
    "engine": None,
}


def prompts():
    """Keys and value size: documents of Zipf popularity for two models, read in part or whole, then a question."""
    rng = random.Random(int(os.environ.get("SEED", "1")))
    lengths = [rng.randint(10, 60) for _ in range(DOCUMENTS)]
    weights = list(itertools.accumulate((rank + 5) ** -0.9 for rank in range(DOCUMENTS)))
    for request, document in enumerate(rng.choices(range(DOCUMENTS), cum_weights=weights, k=REQUESTS)):
        blocks = [f"{document}/{n}" for n in range(lengths[document] // rng.choice((1, 1, 2)))]
        blocks += [f"question {request}/{n}" for n in range(rng.randint(0, 4))]
        model, size = ("large@tp_rank:0", 11_000) if document % 3 else ("small@head_or_tp_rank:0", 3000)
        yield [f"{model}@{hashlib.sha256(block.encode()).hexdigest()}" for block in blocks], size


def serve(scheduler, worker):
    """Calls as an engine does. Returns the blocks of the prefixes that it loaded, of all blocks, in the second half."""
    loaded = asked = 0
    for request, (keys, size) in enumerate(prompts()):
        prefix = [*scheduler.exist_many(keys=keys), 0].index(0)
        if request % 4 == 0:
            worker.exist_many(keys=keys)  # as another rank
        if prefix:
            prefix = [*worker.get_many(keys=keys[:prefix], size=size), "miss"].index("miss")
        if rest := keys[prefix:]:
            absent = [key for key, found in zip(rest, worker.exist_many(keys=rest), strict=True) if not found]
            if absent:
                worker.put_many(keys=absent, size=size)
        if request >= REQUESTS // 2:
            loaded, asked = loaded + prefix, asked + len(keys)
    return loaded / asked


def run(driver, pool_mib):
    """The real hit rate, and the daemon's curve."""
    with RealNode(SETTINGS, {"pool": {"dram": f"{pool_mib}MiB"}}) as node:
        tier = RealTier(node.directory / "run" / "emulation", driver)
        tier.join(node)
        try:
            clients = [tier.client(init_bm=full) for full in (False, True)]
            real = serve(*clients)
            time.sleep(5)  # for the last samples
            return real, node.status().curve
        finally:
            for unit in tier.units:
                unit.kill()


def test_the_predicted_hit_rates_are_those_of_real_pools(driver):
    real = {}
    real[1], curve = run(driver, POOL_MIB)
    assert not curve.reason
    assert curve.sampling_rate <= 0.25
    print(f"{curve.summary}; one key of {1 / curve.sampling_rate:.0f}, error {curve.error:.4f}")
    real |= {factor: run(driver, int(factor * POOL_MIB))[0] for factor in (0.5, 2, 4)}
    predicted = {point.factor: point.hit_rate for point in curve.points if point.factor in real}
    for factor, rate in predicted.items():
        print(f"{factor * POOL_MIB:4.0f} MiB: predicted {rate:.1%}, real {real[factor]:.1%}")
    assert real[4] - real[0.5] > 0.3
    assert predicted == pytest.approx(real, abs=0.02)
    if path := os.environ.get("CURVE_PICTURE"):
        draw(curve, real, path)


def draw(curve, real, path):
    import matplotlib as mpl
    from matplotlib.figure import Figure

    figure = Figure(figsize=(6.4, 3.2), layout="constrained")
    axes = figure.subplots()
    label = f"predicted at {POOL_MIB} MiB from one key of {1 / curve.sampling_rate:.0f}"
    axes.plot([p.factor for p in curve.points], [100 * p.hit_rate for p in curve.points], label=label)
    axes.plot(list(real), [100 * rate for rate in real.values()], "o", label="real MemCache, EMULATED driver")
    axes.set_xticks(list(real), [f"{factor:g}x\n{factor * POOL_MIB:.0f} MiB" for factor in real])
    axes.set(xlabel="pool size", ylabel="hit rate (%)", xlim=(0, 4.2), ylim=(0, 100))
    axes.grid(alpha=0.3)
    axes.legend(loc="lower right")
    with mpl.rc_context({"svg.fonttype": "none", "svg.hashsalt": "curve"}):
        figure.savefig(path, metadata={"Date": None, "Creator": None})
