"""What ``kvtierctl status`` sums up, and what it never hides."""

import pytest

from kvtierd.cli.console import Console
from kvtierd.cli.status_text import render
from kvtierd.control.v1 import control_pb2 as pb


def node(engines, holders):
    """A healthy member of a cluster with every tier, a gateway and four disks."""
    names = ["endpoint-main", "meta-main", *(f"pool-{n}" for n in range(holders))]
    names += [*(f"engine-e{n}" for n in range(engines)), "gateway-main"]
    units = [
        pb.Unit(id=f"kvtier-{n}", kind=n.split("-")[0], state="ready", pid=123456, since=0) for n in names
    ]
    ids = [unit.id for unit in units if unit.kind == "engine"]
    figures = {
        "state": "ready",
        "where": "engine (host DRAM)",
        "hit_rate": 0.5,
        "hit_tokens": 10**9,
        "query_tokens": 10**10,
    }
    tiers = [pb.Tier(name=name, **figures) for name in ("L1", "L2", "L3")]
    disks = [{"name": f"/dev/nvme{n}n1", "healthy": True, "summary": "1 TiB written"} for n in range(4)]
    return pb.StatusReply(
        node="n1", series="A3", role="master", master="n1", units=units,
        tiers=[*tiers, pb.Tier(name="L4", state="ready", read_share=0.2, disks=disks)],
        gateway=pb.Gateway(name="main", nodes=["n1"], workers=[{"node": "n1", "unit": i, "state": "in"} for i in ids]),
        clients=[{"process": unit.id, "connected": True} for unit in units],
        hugepages=pb.Hugepages(page_size_bytes=2 << 20, asked_pages=9, got_pages=9),
        curve=pb.HitRateCurve(summary="not enough traffic yet"),
        benefits=[pb.PoolBenefit(unit=i, verdict="unknown", summary=f"cannot tell yet: {'x' * 200}") for i in ids],
    )  # fmt: skip


def lines(reply, **how):
    console = Console()
    with console.capture() as captured:
        console.print(render(reply, **how))
    return captured.get().splitlines()


@pytest.mark.parametrize(("engines", "holders"), [(1, 1), (2, 16), (8, 0), (16, 16), (160, 160)])
@pytest.mark.parametrize("columns", [80, 200])
def test_a_healthy_node_fits_a_screen(monkeypatch, engines, holders, columns):
    monkeypatch.setenv("COLUMNS", str(columns))
    reply = node(engines, holders)
    reply.models.add(
        model="chat", engines=engines, ready_engines=engines, requests=2400, ttft_p50_seconds=0.1
    )
    shown = lines(reply)
    assert len(shown) <= 24, "\n".join(shown)
    assert sum("cannot tell yet" in line for line in shown) == 1
    assert not any("kvtier-" in line for line in shown)


def test_engines_keep_their_rows_while_summing_up_the_holders_is_enough():
    rows = [line.split("  ")[0] for line in lines(node(2, 16))]
    assert rows[rows.index("meta-main") + 1 :][:3] == ["16 pool holders", "engine-e0", "engine-e1"]


def test_what_is_not_healthy_is_never_summed_up():
    reply = node(16, 16)
    reply.units[5].MergeFrom(pb.Unit(state="backoff", reason="exit 1", restarts=9, automatic_restarts=2))
    reply.units[20].stale = True
    reply.gateway.workers[3].MergeFrom(pb.GatewayWorker(state="out", reason="other weights"))
    reply.benefits[4].MergeFrom(pb.PoolBenefit(verdict="harms", summary="the pool harms", advice="detach"))
    reply.tiers[3].disks[1].healthy = False
    text = "\n".join(" ".join(line.split()) for line in lines(reply))
    assert "pool-3 backoff 123456 0.0s 2 exit 1" in text
    assert "engine-e2 ready 123456 0.0s 0 it runs with older settings" in text
    assert "engine-e3 n1 out" in text
    assert "engine-e4: the pool harms. Advice: detach" in text
    assert "SSD /dev/nvme1n1" in text


def test_all_sums_nothing_up():
    text = "\n".join(lines(node(16, 16), in_full=True))
    assert (text.count("engine-e15"), text.count("pool-15"), text.count("SSD /dev")) == (4, 2, 4)


def test_hit_rates_say_what_they_are_a_share_of():
    assert any("tiers above missed" in line for line in lines(node(1, 1)))
    only_l1 = pb.StatusReply(tiers=[pb.Tier(name="L1", hit_rate=0.5)])
    assert not any("tiers above" in line for line in lines(only_l1))


def test_an_error_stands_once_and_before_what_follows_from_it(monkeypatch):
    monkeypatch.setenv("COLUMNS", "200")
    error = "exit 1: ModuleNotFoundError: No module named 'memcache_hybrid'"
    reply = node(1, 1)
    reply.units[1].state = "backoff"
    reply.units[1].reason = error
    assert "\n".join(lines(reply)).count(error) == 1, "without a problem the unit's row has it"
    reply.problems.extend(
        [f"the pool is down: the MetaService has crashed: {error}", f"meta-main has ended: {error}"]
    )
    reply.problem_records.add(text=reply.problems[1], cause=error)
    shown = lines(reply)
    assert "\n".join(shown).count(error) == 1
    assert shown[-2:] == [
        f"! meta-main has ended: {error}",
        "! the pool is down: the MetaService has crashed: see above",
    ]


def test_the_pool_has_one_hit_rate_unless_all_figures_are_asked_for(monkeypatch):
    monkeypatch.setenv("COLUMNS", "200")
    reply = node(1, 1)
    reply.curve.summary = "0.5x 28%, 1x 55%, 2x at least 63% of the blocks"
    for eighths in range(33):  # as the daemon sends them
        factor = eighths / 8
        rate = min(0.01 + 0.54 * factor, 0.63)
        reply.curve.points.add(
            factor=factor, pool_bytes=int(factor * 2**31), hit_rate=rate, lower_bound=factor > 1
        )
    reply.next_decision.CopyFrom(pb.Decision(rule="pool-small", what="grow", why="at a hit rate of 56%"))
    brief = "\n".join(lines(reply))
    full = "\n".join(lines(reply, in_full=True))
    assert "in points: -27 at 1 GiB, +8 or more at 4 GiB, +8 or more at 8 GiB\n" in brief
    assert [rate for rate in ("55%", "56%") if rate in brief] == []
    assert [rate for rate in ("55%", "56%") if rate in full] == ["55%", "56%"]


def test_only_the_full_status_has_the_units_memory():
    gib = 1024**3
    units = [
        pb.Unit(
            id="kvtier-engine-a",
            kind="engine",
            state="ready",
            memory_bytes=9 * gib,
            ready_memory_bytes=7 * gib,
        ),
        pb.Unit(
            id="kvtier-engine-b", kind="engine", state="ready", memory_bytes=gib, ready_memory_bytes=2 * gib
        ),
        pb.Unit(id="kvtier-engine-c", kind="engine", state="starting", memory_bytes=gib),
        pb.Unit(id="kvtier-engine-d", kind="engine", state="stopped"),
    ]

    def rows(*, in_full):
        lines = Console().render_lines(render(pb.StatusReply(units=units), in_full=in_full), pad=False)
        texts = ["".join(segment.text for segment in line) for line in lines]
        return [" ".join(text.split()[5:]) for text in texts if "engine-" in text]

    assert rows(in_full=True) == ["9 GiB +2 GiB", "1 GiB -1 GiB", "1 GiB -", "- -"]
    assert rows(in_full=False) == [""] * 4
