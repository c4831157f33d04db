"""The master's hit-rate curve covers the traffic of all nodes."""

import functools

import pytest

from tests.support.cluster_lab import STATIC, Cluster
from tests.support.netns_lab import NetLab, why_not
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.release, pytest.mark.root, pytest.mark.timeout(400)]


@pytest.mark.skipif(why_not() is not None, reason=why_not() or "")
def test_half_the_pool_would_hold_either_nodes_prompts_but_not_those_of_both() -> None:
    with NetLab(2) as hosts, Cluster(2, STATIC, {"pool": {"dram": "8MiB"}}, hosts=hosts) as lab:
        a, b = lab["a"], lab["b"]
        lab.wait_well(120)

        def predicted() -> bool:
            for n, node in enumerate([a, b] * 10):
                node.inside(functools.partial(node.ask, f"{n} " + "alpha beta " * 80, 1))
            points = a.status().curve.points
            return bool(points) and not points[-1].lower_bound

        wait_until(predicted, 200, lambda: str(a.status().curve))
        rates = {point.factor: point.hit_rate for point in a.status().curve.points}
        assert [rates[0.5], rates[1]] == pytest.approx([0, 1], abs=0.025)
        assert b.status().curve.reason == "not-master"
