import itertools

from kvtierd.gateway.driver import RelayDriver
from kvtierd.gateway.scraper import GatewayScraper, GatewayTarget
from kvtierd.host.view import HostView
from kvtierd.observe import observer as module
from kvtierd.plan.gateway import GatewayPlan
from kvtierd.policy.recording import format_snapshot_line, parse_snapshot_line
from tests.support.full_snapshot import full
from tests.support.recorded_runner import RecordedRunner
from tests.unit.daemon.exported import samples, value
from tests.unit.observe.metrics_server import Meta, http


def metrics(good, failed):
    return http(
        b'smg_http_responses_total{path="/v1/completions",status_code="200"} %d\n'
        b'smg_http_responses_total{path="/v1/completions",status_code="503"} %d\n'
        b'smg_worker_health{worker="a"} 1\n' % (good, failed)
    )


async def test_totals_outlast_a_restart_and_gauges_do_not(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "WAIT_SECONDS", 60)
    server = Meta()
    async with server.serve() as url:
        plan = GatewayPlan(driver="smg", nodes=("a",), unit="g", metrics_url=f"{url}/metrics")
        target = GatewayTarget(plan, RelayDriver(), "first")
        scraper, clock = GatewayScraper(), itertools.count(0.0, 10.0).__next__
        poll = module.Poll(5.0, lambda: bool(target and target.instance), lambda: scraper.poll(target, clock))
        observer = module.Observer(
            module.Sources(
                lambda: "a",
                lambda: ("a", True),
                gateway=lambda: target and scraper.snapshot(target),
                polls={"gateway": poll},
            ),
            view=HostView(tmp_path, RecordedRunner(())),
            clock=clock,
        )

        async def exported(answer):
            server.answer = answer
            state = full(snapshot=await observer.step())
            names = ("up", "healthy_workers", "requests_total", "failed_requests_total")
            return [value(state, f"kvtierd_gateway_{name}", unit="g") for name in names]

        assert await exported(metrics(0, 0)) == [1, 1, 0, 0]
        assert await exported(metrics(8, 2)) == [1, 1, 10, 2]
        target = target._replace(instance=None)
        assert await exported(metrics(9, 9)) == [0, None, 10, 2]
        target = target._replace(instance="second")
        assert not observer.build_snapshot().gateway.up
        assert await exported(metrics(20, 3)) == [1, 1, 33, 5]
        assert await exported(http(b"<html>")) == [0, None, 33, 5]
        assert observer.snapshot.gateway.problem
        assert parse_snapshot_line(format_snapshot_line(observer.snapshot), 1) == observer.snapshot
        target = None
        assert not [name for name, _ in samples(full(snapshot=await observer.step())) if "gateway" in name]
        await observer.close()
