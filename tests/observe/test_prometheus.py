"""The exporter, alerts and dashboards against the real Prometheus and promtool (Debian's package ``prometheus``)."""

import asyncio
import contextlib
import dataclasses
import json
import re
import shutil
import subprocess
import time
from pathlib import Path
from urllib.parse import quote

import pytest
import trustme

from kvtierd.base.http import fetch_text, http_request
from kvtierd.daemon.export.exporter import Exporter, ListenAddress
from kvtierd.daemon.export.metric_table import ExporterState
from kvtierd.daemon.export.tls import ServerFiles
from kvtierd.observe.snapshot import TierWindow
from kvtierd.workload.demo import free_ports
from tests.support.full_snapshot import DECLARED, crowded, engine, full, pool, snapshot, unit

DASHBOARDS = Path(__file__).parents[2] / "docs" / "dashboards"
ALERTS = (DASHBOARDS / "alerts.yaml").read_text()
DOCS_URL = '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}'
NAMES = re.findall(r"^ +- alert: (\w+)$", ALERTS, re.MULTILINE)
RECORDS = re.findall(r"^ +- record: (\S+)$", ALERTS, re.MULTILINE)
needs_promtool = pytest.mark.skipif(
    shutil.which("promtool") is None, reason="promtool is not here (apt-get install prometheus)"
)
needs_prometheus = pytest.mark.skipif(
    shutil.which("prometheus") is None, reason="Prometheus is not here (apt-get install prometheus)"
)


def promtool(*arguments, **more):
    return subprocess.run(
        ["promtool", *arguments], capture_output=True, text=True, timeout=240, cwd=DASHBOARDS, **more
    )


@needs_promtool
@pytest.mark.parametrize("state", [full(), crowded(), full(snapshot=None)], ids=["full", "crowded", "bare"])
def test_promtool_finds_nothing_wrong_with_the_metrics(state):
    async def scrape():
        exporter = Exporter(lambda: state)
        port = await exporter.start(ListenAddress("127.0.0.1", 0))
        try:
            return await fetch_text(f"http://127.0.0.1:{port}/metrics")
        finally:
            await exporter.close()

    done = promtool("check", "metrics", input=asyncio.run(scrape()))
    assert (done.returncode, done.stdout + done.stderr) == (0, "")


@needs_promtool
def test_promtool_finds_nothing_wrong_with_the_rules():
    done = promtool("check", "rules", "--lint=all", "--lint-fatal", "alerts.yaml")
    assert done.returncode == 0, done.stdout + done.stderr
    assert f"{len(NAMES + RECORDS)} rules found" in done.stdout


@needs_promtool
@pytest.mark.timeout(300)  # every rule over hours of samples takes half a minute of a core
def test_every_alert_fires_when_it_should():
    done = promtool("test", "rules", "alerts_test.yaml")
    assert done.returncode == 0, done.stdout + done.stderr


@needs_promtool
@pytest.mark.parametrize("alert", sorted(set(NAMES)))
def test_the_test_of_an_alert_fails_when_its_rule_is_wrong(alert, tmp_path):
    """Mutants: the rule never fires, and it fires at once."""
    head, *tests = re.split(
        r"^(?=  - name: )", (DASHBOARDS / "alerts_test.yaml").read_text(), flags=re.MULTILINE
    )
    ours = [test for test in tests if f"alertname: {alert}" in test]
    (tmp_path / "alerts_test.yaml").write_text(head + "".join(ours))
    rule = re.search(rf"      - alert: {alert}\n(?: {{8,}}.*\n)+", ALERTS)[0]

    def passes(changed):
        (tmp_path / "alerts.yaml").write_text(f"groups:\n  - name: g\n    rules:\n{changed}")
        run = ["promtool", "test", "rules", "alerts_test.yaml"]
        return subprocess.run(run, cwd=tmp_path, capture_output=True, timeout=60).returncode == 0

    assert passes(rule)
    never = re.sub(r"expr: (?:>-\n(?: {10,}.*\n)+|.*\n)", "expr: vector(1) < 0\n", rule)
    assert never != rule
    assert not passes(never)
    if "for: " in rule:
        assert not passes(re.sub(r"for: \w+", "for: 0s", rule))


class Moving:
    """A full state whose counters grow with every look."""

    def __init__(self) -> None:
        self.steps = 0

    def __call__(self) -> ExporterState:
        self.steps += 1
        n = self.steps
        totals = {
            "L1": TierWindow(100 * n, 25 * n),
            "L2": TierWindow(75 * n, 15 * n),
            "L3": TierWindow(60 * n, 48 * n),
        }
        engines = tuple(engine(i, totals=totals, failed_loads=n, flagged=n) for i in range(2))
        base = pool()
        moved = dataclasses.replace(
            base, totals={name: n * (i + 1) for i, name in enumerate(base.totals)}, flagged=n,
            log_errors=dict.fromkeys(base.log_errors, n),
        )  # fmt: skip
        units = tuple(dataclasses.replace(u, automatic_restarts=n) for u in full().units)
        return full(
            snapshot=snapshot(engines=engines, pool=moved, saved_tokens=1000 * n),
            units=(*units, unit("x", state="failed")),
        )


@contextlib.asynccontextmanager
async def prometheus(folder, port, scheme="http", tls="", labels=({},)):
    """A Prometheus with the alert rules that scrapes that port every second, once for each set of labels; gives its URL."""
    targets = [{"targets": [f"127.0.0.1:{port}"], "labels": one} for one in labels]
    (own,) = free_ports(1)
    config = folder / "prometheus.yml"
    config.write_text(
        f"global: {{ scrape_interval: 1s, scrape_timeout: 1s, evaluation_interval: 1s }}\n"
        f"rule_files: ['{DASHBOARDS / 'alerts.yaml'}']\n"
        f"scrape_configs:\n  - job_name: kvtierd\n    scheme: {scheme}\n    {tls}\n"
        f"    static_configs: {json.dumps(targets)}\n"
    )
    log = (folder / "prometheus.log").open("wb")
    process = await asyncio.create_subprocess_exec(
        "prometheus", f"--config.file={config}", f"--storage.tsdb.path={folder / 'data'}",
        f"--web.listen-address=127.0.0.1:{own}", "--log.level=warn", stdout=log, stderr=log,
    )  # fmt: skip
    try:
        url = f"http://127.0.0.1:{own}"
        for _ in range(100):
            with contextlib.suppress(Exception):
                if (await http_request(f"{url}/-/ready")).status == 200:
                    break
            await asyncio.sleep(0.2)
        else:
            raise AssertionError((folder / "prometheus.log").read_text())
        yield url
    finally:
        process.terminate()
        await process.wait()
        log.close()


async def query(url, expression):
    answer = await http_request(f"{url}/api/v1/query?query={quote(expression, safe='')}")
    found = json.loads(answer.body)
    assert found["status"] == "success", (expression, found)
    return found["data"]["result"]


async def until(url, expression, seconds=30.0):
    end = time.monotonic() + seconds
    while not (result := await query(url, expression)):
        assert time.monotonic() < end, f"no data for {expression}"
        await asyncio.sleep(0.3)
    return result


def expressions(cluster=""):
    """(dashboard: panel, expression) of every query, with that cluster, and Grafana's "All" for the other variables."""
    for file in sorted(DASHBOARDS.glob("*.json")):
        for shown in json.loads(file.read_text())["panels"]:
            for target in shown["targets"]:
                filled = re.sub(r"\$instance|\$engine", ".*", target["expr"]).replace("$cluster", cluster)
                yield f"{file.stem}: {shown['title']}", filled


@needs_prometheus
async def test_every_dashboard_query_returns_data_and_every_rule_is_well(tmp_path):
    exporter = Exporter(Moving())
    port = await exporter.start(ListenAddress("127.0.0.1", 0))
    async with prometheus(tmp_path, port) as url:
        await until(url, 'up{job="kvtierd"} == 1')
        await until(url, "rate(kvtierd_saved_tokens_total[1m]) > 0")
        names = {r["metric"]["__name__"] for r in await query(url, '{__name__=~"kvtierd_.+"}')}
        assert names == set(DECLARED)
        empty = []
        for where, expression in expressions():
            result = await query(url, expression)
            if not result or any(r["value"][1] == "NaN" for r in result):
                empty.append((where, expression))
        assert empty == []
        rules = json.loads((await http_request(f"{url}/api/v1/rules")).body)["data"]["groups"]
        assert sorted(r["name"] for g in rules for r in g["rules"]) == sorted(NAMES + RECORDS)
        assert {r["health"] for g in rules for r in g["rules"]} <= {"ok", "unknown"}
        # What is wrong in the snapshot is seen: a die in alarm, a unit that has failed.
        firing = await until(url, 'ALERTS{alertname="KvtierdNpuUnhealthy"}')
        assert firing[0]["metric"]["device"] == "1"
        assert await until(url, 'ALERTS{alertname="KvtierdUnitFailed"}')
        scraped = await query(url, "scrape_duration_seconds")
        assert float(scraped[0]["value"][1]) < 0.5
    await exporter.close()


@needs_prometheus
async def test_dashboards_show_one_of_two_clusters(tmp_path):
    exporter = Exporter(full)
    port = await exporter.start(ListenAddress("127.0.0.1", 0))
    labels = [{"cluster": name, "instance": f"host-{name}"} for name in "xy"]
    async with prometheus(tmp_path, port, labels=labels) as url:
        await until(url, "sum(kvtierd_cluster_is_master) == 2")
        ((masters,),) = [await query(url, e) for where, e in expressions("x") if where == "cluster: Masters"]
        assert masters["value"][1] == "1"
        for file in DASHBOARDS.glob("*.json"):
            offered = {}
            for variable in json.loads(file.read_text())["templating"]["list"][1:]:
                series, label = re.fullmatch(r"label_values\((.+), (\w+)\)", variable["definition"]).groups()
                found = await query(url, series.replace("$cluster", "x").replace("$instance", ".*"))
                offered[variable["name"]] = {one["metric"][label] for one in found}
            assert offered["cluster"] == {"x", "y"}, file.name
            assert offered.get("instance", {"host-x"}) == {"host-x"}, file.name
    await exporter.close()


@pytest.mark.parametrize("file", sorted(DASHBOARDS.glob("*.json")), ids=lambda file: file.stem)
def test_every_series_of_a_dashboard_is_of_the_chosen_cluster(file):
    """By its label, or by an instance of those that are offered for the cluster."""
    board = json.loads(file.read_text())
    filters = ['cluster="$cluster"']
    if any(one["name"] == "instance" and not one["allValue"] for one in board["templating"]["list"]):
        filters.append('instance=~"$instance"')
    queries = " ".join(target["expr"] for panel in board["panels"] for target in panel["targets"])
    selectors = re.findall(r"\bkvtierd_\w+(?:\{[^}]*\})?", queries)
    assert selectors
    assert [one for one in selectors if not any(text in one for text in filters)] == []


@needs_prometheus
async def test_a_scrape_over_mutual_tls(tmp_path):
    authority = trustme.CA()
    paths = {}
    for name in ("host-a", "prometheus"):
        issued = authority.issue_cert(name)
        paths[name] = (tmp_path / f"{name}.pem", tmp_path / f"{name}.key")
        issued.cert_chain_pems[0].write_to_path(paths[name][0])
        issued.private_key_pem.write_to_path(paths[name][1])
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    exporter = Exporter(full, tls=ServerFiles(str(tmp_path / "ca.pem"), *map(str, paths["host-a"])))
    port = await exporter.start(ListenAddress("127.0.0.1", 0))
    cert, key = paths["prometheus"]
    tls = (
        f"tls_config: {{ ca_file: '{tmp_path / 'ca.pem'}', cert_file: '{cert}', key_file: '{key}', "
        "server_name: host-a }"
    )
    async with prometheus(tmp_path, port, "https", tls) as url:
        await until(url, 'up{job="kvtierd"} == 1')
        assert await until(url, "kvtierd_build_info")
    await exporter.close()


def test_every_alert_has_a_test_and_a_link_to_its_runbook():
    assert len(set(NAMES)) == len(NAMES) >= 20
    tested = (DASHBOARDS / "alerts_test.yaml").read_text()
    for name in NAMES:
        assert re.search(rf"alertname: {name}\n        exp_alerts:\n          - exp_labels", tested), name
        assert re.search(rf"alertname: {name}, exp_alerts: \[\]", tested), f"{name}: when does it not fire?"
        assert f"runbook_url: '{DOCS_URL}/metrics.md#{name.lower()}'\n" in ALERTS


@needs_promtool
def test_a_host_that_is_out_for_maintenance_raises_no_alert():
    done = promtool("test", "rules", "maintenance_test.yaml")
    assert done.returncode == 0, done.stdout + done.stderr


def test_only_harm_to_the_cluster_or_its_clients_is_not_excused_by_maintenance():
    rules = re.findall(r"- alert: (\w+)\n((?: {8,}.*\n)+)", ALERTS)
    kept = {name for name, rule in rules if not re.search("unless on .*(:excused|_maintenance_)", rule)}
    assert kept == {"KvtierdWrongBlocks", "KvtierdClientsNotServed", "KvtierdTwoMasters", "KvtierdModelOut"}


def test_alerts_and_dashboards_use_metrics_that_there_are():
    texts = [ALERTS, *(e for _, e in expressions())]
    used = {name for text in texts for name in re.findall(r"\bkvtierd_[a-z0-9_]+", text)}
    assert used - {"kvtierd_docs"} <= set(DECLARED)
    assert len(used) > 50


@pytest.mark.parametrize("name", ["cluster", "node", "engine", "gateway"])
def test_a_dashboard_is_what_grafana_takes(name):
    board = json.loads((DASHBOARDS / f"{name}.json").read_text())
    assert board["uid"] == f"kvtierd-{name}"
    ids = [panel["id"] for panel in board["panels"]]
    assert len(set(ids)) == len(ids)
    variables = {v["name"] for v in board["templating"]["list"]}
    assert "datasource" in variables
    cells = set()
    for panel in board["panels"]:
        assert panel["datasource"]["uid"] == "${datasource}"
        assert panel["title"]
        assert all(set(re.findall(r"\$(\w+)", t["expr"])) <= variables for t in panel["targets"])
        place = panel["gridPos"]
        assert place["x"] + place["w"] <= 24
        mine = {
            (x, y)
            for x in range(place["x"], place["x"] + place["w"])
            for y in range(place["y"], place["y"] + place["h"])
        }
        assert not cells & mine, f"{panel['title']} lies over another"
        cells |= mine


@pytest.mark.parametrize("file", sorted(DASHBOARDS.glob("*.json")), ids=lambda file: file.stem)
def test_a_dashboard_begins_with_whether_its_figures_are_emulated(file):
    first = json.loads(file.read_text())["panels"][0]
    assert first["gridPos"]["y"] == 0
    assert first["targets"][0]["expr"].startswith("max(kvtierd_emulated{")
    assert first["fieldConfig"]["defaults"]["mappings"][0]["options"]["1"]["text"] == "EMULATED"
