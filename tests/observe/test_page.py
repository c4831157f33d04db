"""The status page in a headless Chromium."""

import asyncio
import base64
import contextlib
import dataclasses
import os
from pathlib import Path

import pytest

from kvtierd.base.events import Event
from kvtierd.base.problems import Problem
from kvtierd.base.wording import EMULATED_NOTICE
from kvtierd.cluster.membership import ClusterState
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.daemon.export.exporter import Exporter, ListenAddress
from kvtierd.daemon.export.status import ClusterOverview
from kvtierd.daemon.verbs.cluster_status import ASK_SECONDS, cluster_message
from kvtierd.observe.snapshot import PoolWindow, TierWindow
from kvtierd.pool.state_machine import PoolView
from kvtierd.tools.report.write import write_report
from kvtierd.units.unit_state import UnitState
from tests.support.browser import HAS_CHROMIUM, NO_CHROMIUM, browser
from tests.support.cluster_samples import healthy_peers, healthy_summaries
from tests.support.full_snapshot import NOW, UNIX, full, pool, snapshot, unit
from tests.unit.tools.report.sample_runs import COLD, WARM, result, run_directory

NO_ANSWER_ADVICE = "check that host, and systemctl status kvtierd there"

pytestmark = pytest.mark.skipif(not HAS_CHROMIUM, reason=NO_CHROMIUM)
EVIL = "<img src=x onerror=\"document.title='pwned'\"><script>document.title='pwned'</script>&amp;"


@contextlib.asynccontextmanager
async def serving(look, surroundings=ClusterOverview):
    exporter = Exporter(look, get_overview=surroundings)
    port = await exporter.start(ListenAddress("127.0.0.1", 0))
    try:
        yield exporter, f"http://127.0.0.1:{port}/"
    finally:
        await exporter.close()


def an_hour(exporter):
    """Hit rates that rise, and an eviction that comes and goes; with a hole where nothing was known."""
    for step in range(240):
        at = NOW - 3600 + 15 * step
        rate = 0.2 + 0.6 * step / 240
        tiers = {
            60: {}
            if 100 <= step < 120
            else {"L1": TierWindow(100, 25), "L3": TierWindow(1000, round(1000 * rate))}
        }
        window = PoolWindow(evicted_keys_per_second=max(0.0, 50 - abs(step - 120)))
        exporter.chart_samples.add(snapshot(now_seconds=at, tiers=tiers, pool=pool(windows={60: window})))


async def test_it_shows_tiers_units_history_and_events(tmp_path):
    async with serving(full) as (exporter, url), browser(tmp_path) as page:
        an_hour(exporter)
        await page.open(url)
        await page.until("return document.getElementById('node').textContent === 'host-0'")
        text = await page.run("return document.body.innerText")
        for words in (
            "The pool is ready.", "80.0 %", "25.0 %", "engine-e1", "degraded", "slow", "event 8", "master of the cluster",
            "123,456", "50.0 GiB of 64.0 GiB", "1.5", "90 ms", "1.2 s", "npu 1 is not well", "127.0.0.1:8080", "9,876",
            "700 GiB of 2.0 TiB", "61.0 %", "/dev/nvme1n1", "3 TiB written a day", "412 days",
        ):  # fmt: skip
            assert words in text, words
        lines = await page.run(
            "return [...document.querySelectorAll('polyline:not(.evicted, #curve *)')].map(p => p.points.length)"
        )
        assert len(lines) == 5, "L1 and L3 in two runs around the hole, L4 in one"
        assert all(points > 50 for points in lines)
        heights = await page.run(
            "return document.querySelectorAll('polyline.L3:not(#curve *)')[1].getAttribute('points')"
            ".split(' ').map(p => +p.split(',')[1])"
        )
        assert heights[0] > heights[-1], "a rising rate goes up"
        assert await page.run("return document.querySelectorAll('polyline.evicted').length") == 1
        assert await page.complaints() == []
        assert (await page.texts("section:not([hidden]) h2"))[:3] == [
            "PROBLEMS",
            "CLIENTS, LAST MINUTE",
            "UNITS",
        ]
        assert "kvtier-" not in text, "units are named as in kvtierctl status"
        sizes = await page.run(
            "return [...document.querySelectorAll('svg')].map(s => [s.clientWidth, s.clientHeight])"
        )
        assert all(width >= 400 and height >= 100 for width, height in sizes)
        scale = await page.run("return document.querySelector('figure:has(polyline.evicted) .y').innerText")
        assert scale.split() == ["50", "25", "0"]
        screenshot = Path(os.environ.get("KVTIERD_SCREENSHOTS", tmp_path)) / "status.png"
        screenshot.write_bytes(await page.screenshot())
        assert screenshot.stat().st_size > 20_000
        assert await page.run("return document.documentElement.scrollWidth <= innerWidth")


async def test_an_outage_stands_out_in_red(tmp_path):
    failures = [{"status": "404", "requests": 231}]
    models = [
        pb.ModelTraffic(model="chat", ready_engines=0, engines=0, requests=0, outage=True),
        pb.ModelTraffic(model=EVIL, engines=1, ready_engines=1),
        pb.ModelTraffic(gateway="host-0", requests=231, failures=failures),
    ]
    state = full(
        models=models,
        problems=(Problem("a.b", "clients of chat get 404", "its last engine was removed or renamed"),),
    )
    async with serving(lambda: state) as (_, url), browser(tmp_path) as page:
        await page.open(url)
        await page.until("return document.querySelectorAll('#models tr').length")
        (Path(os.environ.get("KVTIERD_SCREENSHOTS", tmp_path)) / "outage.png").write_bytes(
            await page.screenshot()
        )
        assert await page.texts("#models .bad") == ["chat", "0", "OUTAGE"]
        assert (await page.texts("#models td"))[7] == EVIL
        assert (await page.texts("#models tr"))[2].endswith("404: 231")


async def test_words_of_engines_stay_words(tmp_path):
    worker = dict.fromkeys(("node", "unit", "model", "role", "state", "reason"), EVIL)
    state = full(
        problems=(Problem("a.b", EVIL),),
        notes=(EVIL,),
        tier=PoolView("meta_up", (EVIL,)),
        gateway=pb.Gateway(workers=[worker]),
        units=(unit("e0", reason=EVIL, state=UnitState.DEGRADED), unit(EVIL)),
        events=(Event(1, UNIX, "error", "unit.failed", EVIL, EVIL),),
    )
    node = {
        "name": EVIL,
        "role": "follower",
        "state": "problems",
        "problems": [EVIL],
        "problem_records": [{"text": EVIL}],
    }
    around = ClusterOverview(pb.ClusterStatusReply(nodes=[node]))
    async with serving(lambda: state, lambda: around) as (_, url), browser(tmp_path) as page:
        await page.open(url)
        await page.until("return document.querySelectorAll('#events tr').length === 1")
        await asyncio.sleep(0.5)
        assert await page.run("return document.title") == "kvtierd host-0"
        assert await page.run("return document.images.length") == 0
        assert (await page.texts("#problems li"))[0] == EVIL
        assert await page.texts("#notes li") == [f"note: {EVIL}"]
        assert [row.count(EVIL) for row in await page.texts("#nodes tr, #workers tr")] == [2, 6]
        assert (await page.run("return document.body.innerText")).count("onerror=") >= 5
        assert await page.complaints() == []


async def test_the_policy_keeps_everything_else_out(tmp_path):
    async with serving(full) as (_, url), browser(tmp_path) as page:
        await page.open(url)
        await page.until("return document.getElementById('node').textContent === 'host-0'")
        await page.run(
            "const s = document.createElement('script'); s.textContent = 'document.title = 1'; document.body.append(s)"
        )
        await page.run(
            "const s = document.createElement('style'); s.textContent = 'body { display: none }'; document.body.append(s)"
        )
        assert await page.run("return document.title") == "kvtierd host-0"
        assert await page.run("return getComputedStyle(document.body).display") == "block"
        refused = [c for c in await page.complaints() if "Content Security Policy" in c]
        assert len(refused) >= 2


async def test_it_follows_and_says_when_kvtierd_is_gone(tmp_path):
    tier = [full().tier]
    exporter = Exporter(lambda: full(tier=tier[0]))
    port = await exporter.start(ListenAddress("127.0.0.1", 0))
    async with browser(tmp_path) as page:
        await page.open(f"http://127.0.0.1:{port}/")
        await page.until("return document.getElementById('tier').textContent === 'The pool is ready.'")
        tier[0] = dataclasses.replace(tier[0], state="down", reasons=("the MetaService is gone",))
        await page.until("return document.getElementById('tier').className === 'bad'")
        assert "the MetaService is gone" in await page.run("return document.body.innerText")
        await exporter.close()
        await page.until("return document.getElementById('fresh').textContent.includes('does not answer')")
        assert "does not answer" in (await page.texts("#problems li"))[0]


async def test_before_the_first_snapshot_and_on_a_small_screen(tmp_path):
    state = full(snapshot=None, units=(), events=(), problems=())
    async with serving(lambda: state) as (_, url), browser(tmp_path, width=500, height=900) as page:
        await page.open(url)
        await page.until("return document.getElementById('node').textContent === 'no plan yet'")
        assert await page.texts("#well:not([hidden])") == ["None on this node."]
        assert await page.complaints() == []
        assert await page.run("return document.documentElement.scrollWidth <= innerWidth + 1")


def workers(*rows):
    names = ("model", "role", "unit", "node", "state", "reason")
    return [dict(zip(names, row, strict=False)) for row in rows]


@pytest.mark.parametrize("width", [1200, 500])
async def test_a_cluster_in_trouble_with_two_models(tmp_path, width):
    peers, summaries = healthy_peers(4), healthy_summaries(2)
    peers.peers[2].problem = "there is no route to it"
    summaries["n2"].engines_ready, summaries["n2"].pool_bytes = 1, 0
    summaries["n2"].problems.add(message="engine-b has failed for good: " + "/a/long/path" * 12)
    listed = workers(
        ("code", "decode", "kvtier-engine-b", "n2", "out", "it has failed"),
        ("code", "prefill", "kvtier-engine-b", "n1", "in"),
        ("chat", "decode", "kvtier-engine-a", "n2", "in"),
    )
    around = ClusterOverview(cluster_message(peers, summaries))
    reason = "after its restart these ranks did not come back: 1"
    state = full(
        problems=(), tier=PoolView("joinable", (reason,)), gateway=pb.Gateway(nodes=["n1"], workers=listed)
    )
    async with serving(lambda: state, lambda: around) as (_, url), browser(tmp_path, width) as page:
        await page.open(url)
        await page.until("return document.querySelectorAll('#nodes tr').length")
        (Path(os.environ.get("KVTIERD_SCREENSHOTS", tmp_path)) / f"cluster-{width}.png").write_bytes(
            await page.screenshot()
        )
        assert await page.texts("#well:not([hidden]), #problems li") == [
            f"n2: {summaries['n2'].problems[0].message}",
            f"n3: there is no route to it; {NO_ANSWER_ADVICE}",
            f"n4: no answer within {ASK_SECONDS:g} s; {NO_ANSWER_ADVICE}",
            "the gateway has no engine for code",
            "other nodes need attention: n2, n3, n4 (see Nodes)",
        ]
        assert [row[:52] for row in await page.texts("#nodes tr")] == [
            "n1 (here) master ok 2 of 2 256 GiB",
            "n2 follower problems 1 of 2 0 B of 256 GiB engine-b ",
            "n3 follower no answer ? ? there is no route to it; c",
            "n4 follower (observer) no answer ? ? no answer withi",
        ]
        assert [row.split()[:5] for row in await page.texts("#workers tr")] == [
            ["chat", "decode", "engine-a", "n2", "in"],
            ["code", "decode", "engine-b", "n2", "out"],
            ["code", "prefill", "engine-b", "n1", "in"],
        ]
        assert await page.texts("#tier, #why li") == ["The pool is ready.", reason]
        assert await page.complaints() == []
        assert not await page.run(
            "return [...document.querySelectorAll('html, section')].some(e => e.scrollWidth > e.clientWidth)"
        )


async def test_a_node_without_the_gateway_and_the_pool_shows_their_totals(tmp_path):
    counts = [{"model": "chat", "role": "both", "routed": 2, "engines": 3}]
    gateway = pb.Gateway(
        nodes=["n1"], workers=workers(("chat", "both", "kvtier-engine-a", "n2", "in")), counts=counts
    )
    around = ClusterOverview(cluster_message(healthy_peers(), healthy_summaries()))
    state = full(
        gateway=gateway,
        problems=(),
        snapshot=snapshot(gateway=None, pool=None),
        cluster=ClusterState("follower", 1, "n1"),
    )
    async with serving(lambda: state, lambda: around) as (_, url), browser(tmp_path) as page:
        await page.open(url)
        await page.until("return document.querySelectorAll('#nodes tr').length")
        assert await page.texts("#well, #gateway") == ["None.", "Engines in: chat 2 of 3"]
        assert (await page.texts("#pool div"))[0] == "Pool in use 612 GiB of 768 GiB"
        assert "The page of node n1 lists all" in (await page.texts("#more-workers"))[0]


async def test_a_young_single_node_has_charts_as_long_as_its_data(tmp_path):
    state = full(problems=(), cluster=ClusterState())
    async with serving(lambda: state) as (exporter, url), browser(tmp_path, height=2300) as page:
        for age_seconds in range(900, -1, -15):  # nothing is known for the first ten minutes
            unknown = {"tiers": {}, "pool": None} if age_seconds > 330 else {}
            exporter.chart_samples.add(snapshot(now_seconds=NOW - age_seconds, **unknown))
        await page.open(url)
        left = await page.until("return document.querySelector('#charts polyline')?.points[0].x")
        (Path(os.environ.get("KVTIERD_SCREENSHOTS", tmp_path)) / "single.png").write_bytes(
            await page.screenshot()
        )
        assert left < 24, "of 240"
        assert set(await page.texts("#charts .x")) == {"6 min ago 3 min ago now"}
        assert await page.run("return document.getElementById('node-box').hidden")


async def test_the_report_of_bench_begins_with_the_comparison_and_fits_1100_pixels(tmp_path):
    partial = result("prefix cache + host memory + pool", complete=False) | {"notes": ["long " * 60]}
    results = (COLD, result("prefix cache", ttft=0.3, l1=4_000), WARM, partial)
    write_report([run_directory(tmp_path / str(n), r) for n, r in enumerate(results)], tmp_path / "out")
    async with browser(tmp_path, width=1100, height=2800) as page:
        await page.open((tmp_path / "out" / "report.html").as_uri())
        (Path(os.environ.get("KVTIERD_SCREENSHOTS", tmp_path)) / "report.png").write_bytes(
            await page.screenshot()
        )
        assert "3.74 x" in await page.run("return document.querySelector('h1 + div').innerText")
        comparison = base64.b64encode((tmp_path / "out" / "comparison.png").read_bytes()).decode()
        assert (await page.run("return document.images[0].src")).endswith(comparison)
        assert not await page.run(
            "return [...document.querySelectorAll('html, div, pre')].some(e => e.scrollWidth > e.clientWidth)"
        )


async def test_the_curve_is_solid_as_far_as_it_is_settled(tmp_path):
    async with serving(full) as (_, url), browser(tmp_path) as page:
        await page.open(url)
        lines = "return [...document.querySelectorAll('#curve polyline')].map(line => line.points.length)"
        assert await page.until(lines) == [33, 21]
        assert await page.complaints() == []
        (tmp_path / "curve.png").write_bytes(await page.screenshot())


async def test_a_half_finished_change_and_stopped_hosts_are_notes(tmp_path):
    peers = healthy_peers(4)
    peers.peers[3].problem = "it was stopped on purpose, with its kvtierd"
    peers.peers[3].stopped = True
    summaries = healthy_summaries(3)
    summaries["n1"].engines.add(model="chat", role="both", options={"args.max-model-len": "1"})
    summaries["n2"].engines.add(model="chat", role="both")
    summaries["n2"].notes.append("the restart of kvtier-engine-a waits: n1 restarts an engine")
    summaries["n3"].stopped = True
    around = ClusterOverview(cluster_message(peers, summaries))
    state = full(problems=())
    async with serving(lambda: state, lambda: around) as (_, url), browser(tmp_path) as page:
        await page.open(url)
        await page.until("return document.querySelectorAll('#nodes tr').length")
        assert await page.texts("#problems li") == [
            "the gateway has no engine for code"
        ]  # as ``full`` has it
        assert set(await page.texts("#notes li")) >= {
            "note: the engines of chat differ in args.max-model-len: set (n1), not set (n2)",
            "note: other nodes are paused, or have a change to finish: n2 (see Nodes)",
            "note: stopped on purpose: n4, n3 (see Nodes)",
        }
        assert await page.texts("#nodes td:nth-child(3)") == ["ok", "stopped", "ok", "stopped"]
        assert "note: the restart of engine-a waits: n1 restarts an engine" in await page.texts("#nodes .why")


async def test_emulation_stays_in_sight_however_far_the_page_is_scrolled(tmp_path):
    states = [full()]
    async with serving(lambda: states[-1]) as (_, url), browser(tmp_path, height=600) as page:
        await page.open(url)
        await page.until("return document.getElementById('node').textContent === 'host-0'")
        assert "EMULATED" not in await page.run("return document.body.innerText")
        states.append(full(emulated=True))
        await page.until("return document.body.innerText.includes('EMULATED')")
        await page.run("scrollTo(0, document.body.scrollHeight)")
        assert (
            await page.run("return document.elementFromPoint(innerWidth / 2, 10).innerText")
            == EMULATED_NOTICE
        )


async def test_the_first_load_lists_the_nodes_before_they_have_answered(tmp_path):
    around = [ClusterOverview(awaited=healthy_peers(2).peers)]
    async with serving(full, lambda: around[-1]) as (_, url), browser(tmp_path) as page:
        await page.open(url)
        await page.until("return document.querySelectorAll('#nodes tr').length")
        assert await page.texts("#nodes tr") == [
            "n1 (here) master being asked ? ?",
            "n2 follower being asked ? ?",
        ]
        around.append(ClusterOverview(cluster_message(healthy_peers(2), healthy_summaries(2))))
        rates = await page.until("return document.getElementById('cluster').textContent")
        assert rates.endswith("L1 31.2 % of all tokens, L3 68.7 % of the rest")
        assert await page.texts("#nodes td:nth-child(3)") == ["ok", "ok"]
        assert await page.complaints() == []
