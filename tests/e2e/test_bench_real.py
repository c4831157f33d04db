"""kvtierctl bench on the reference engine over the real pool: hit rates by counters, and what a hit saves."""

import json
import random
import signal
import subprocess
import sys

import pytest

from kvtierd.tools.load.results import read_requests
from tests.support.nodes import RealNode
from tests.support.waiting import LONGEST_SECONDS, wait_until

pytestmark = [pytest.mark.workload, pytest.mark.real, pytest.mark.timeout(240)]
# An L1 of a few prompts, so that repeats come from the pool; prompts of some seconds' worth of words.
SETTINGS = {"pool": {"dram": "512MiB"}, "engine": {"ref": {"args": {"l1": "20MiB"}}}}
SMALLER_L1 = {"engine": {"ref": {"args": {"l1": "9MiB"}}}}
PROMPTS, LENGTH = 6, 1500
WORDS = "river stone winter garden letter silver window market simple bridge".split()


def question(number: int) -> str:
    chance = random.Random(number)
    return " ".join(chance.choice(WORDS) for _ in range(LENGTH))[:LENGTH]


def bench(node, *arguments):
    return node.kvtierctl("bench", *map(str, arguments))


def test_every_prompt_twice(tmp_path):
    questions = [question(n) for n in range(PROMPTS)]
    dataset = tmp_path / "twice.jsonl"
    dataset.write_text(
        "".join(json.dumps({"question": q, "answer": ""}) + "\n" for q in questions + questions[::-1])
    )
    with RealNode(SETTINGS) as node:
        run = ["run", "--dataset", dataset, "--concurrency", 1, "--max-tokens", 4, "--warm-up", 1]
        done = bench(node, *run, "--engine", "ref", "--output", tmp_path / "first", "--json")
        assert done.returncode == 0, done.stdout + done.stderr
        result = json.loads(done.stdout)
        again = bench(
            node, *run, "--engine", "ref", "--output", tmp_path / "second", "--salt", result["salt"]
        )
        assert again.returncode == 0, again.stdout + again.stderr
        report = bench(
            node, "report", tmp_path / "first", tmp_path / "second", "--output", tmp_path / "report", "--json"
        )
    tiers, summary = result["tiers"], result["summary"]
    # A little less than half: the last block of a prompt is not whole.
    assert 0.42 <= tiers["hit_rate"] <= 0.5
    assert tiers["l3"]["hit_tokens"] > 0
    assert tiers["l1"]["hit_tokens"] > 0
    assert tiers["hit_tokens"] == summary["cached_tokens"]  # the counters and the answers tell the same
    assert tiers["looked_up_tokens"] == summary["prompt_tokens"]
    records = read_requests(tmp_path / "first")
    cold = sorted(r.ttft_seconds for r in records[:PROMPTS])[PROMPTS // 2]
    warm = sorted(r.ttft_seconds for r in records[PROMPTS:])[PROMPTS // 2]
    assert warm < cold / 2
    assert report.returncode == 0, report.stderr
    rows = json.loads(report.stdout)["runs"]
    assert rows[1]["hit_rate"] > 0.9
    assert rows[1]["speed_up"] > 1.2


def test_the_three_modes_of_one_engine(tmp_path):
    dataset = tmp_path / "once.jsonl"
    dataset.write_text(
        "".join(json.dumps({"question": question(n)[:700], "answer": ""}) + "\n" for n in range(3))
    )
    with RealNode(SETTINGS, SMALLER_L1) as node:
        before = node.client.get_plan().plan_json
        asked = [
            "compare",
            "ref",
            "--dataset",
            dataset,
            "--output",
            tmp_path / "out",
            "--max-tokens",
            4,
            "--json",
        ]
        refused = bench(node, *asked)
        assert refused.returncode == 2
        assert node.client.get_plan().plan_json == before
        done = bench(node, *asked, "--yes")
        assert done.returncode == 0, done.stdout + done.stderr
        assert node.client.get_plan().plan_json == before
        assert not (node.directory / "conf.d").exists()
        assert all(u.state == "ready" and not u.stale for u in node.status().units)
    made = json.loads(done.stdout)
    nothing, own, pool = made["runs"]
    assert [r["label"] for r in made["runs"]] == ["no cache", "prefix cache", "prefix cache + pool"]
    assert nothing["hit_rate"] == 0
    # The engine's own cache has no room for all three prompts, so each drives out the next; the pool has them all.
    assert own["hit_rate"] == 0
    assert own["speed_up"] is None
    assert "no hits" in own["no_speed_up_because"]
    assert pool["l3_share"] > 0.8
    assert pool["speed_up"] > 2
    assert all(
        (tmp_path / "out" / f).exists()
        for f in ("report.html", "comparison.png", "no-cache-cold/result.json")
    )


def write_questions(path, count, *, length=700):
    path.write_text("".join(json.dumps({"question": question(n)[:length]}) + "\n" for n in range(count)))
    return path


def test_hit_rate_speed_up_and_evictions_through_the_gateway(tmp_path):
    few = write_questions(tmp_path / "few.jsonl", 2)
    many = write_questions(tmp_path / "many.jsonl", 12)
    with RealNode({"pool": {"dram": "32MiB"}, "gateway": {}}, SMALLER_L1) as node:
        url = f"http://127.0.0.1:{node.read_settings()['gateway']['port']}"
        wait_until(lambda: any(w.state == "in" for w in node.status().gateway.workers), what=node.describe)

        def run(name, dataset):
            options = ["--url", url, "--max-tokens", 2, "--warm-up", 0, "--salt", "same"]
            done = bench(node, "run", *options, "--dataset", dataset, "--output", tmp_path / name)
            assert done.returncode == 0, done.stdout + done.stderr
            print(done.stdout)
            return done.stdout, json.loads((tmp_path / name / "result.json").read_text())

        run("cold", few)
        text, warm = run("warm", few)
        assert f"hit rate         {warm['summary']['hit_rate']:.1%} of the prompt tokens" in text
        assert warm["evicted_keys"] == 0
        assert "evicted" not in text + str(node.notes())

        text, full = run("full", many)
        assert f"note: the pool evicted {full['evicted_keys']} keys" in text
        for arguments in (["status"], ["status", "--cluster"]):
            status = node.kvtierctl(*arguments)
            print(status.stdout)
            assert "note: the pool has evicted" in status.stdout
        assert "evict" not in str(node.status().problems)
        report = bench(node, "report", tmp_path / "cold", tmp_path / "warm", "--output", tmp_path / "report")
    print(report.stdout)
    cold_row, warm_row = json.loads((tmp_path / "report" / "report.json").read_text())["runs"]
    assert cold_row["hit_rate"] < 0.1
    assert warm_row["hit_rate"] > 0.8
    assert warm_row["speed_up"] > 1


HELD_BY_ENGINES = {"pool": {"placement": "engine"}}


def assert_as_before(node, plan):
    assert node.client.get_plan().plan_json == plan
    assert not (node.directory / "conf.d").exists()
    assert all(u.state == "ready" and not u.stale for u in node.status().units)
    wait_until(lambda: node.status().tier_state == "joinable", what=node.describe)


@pytest.mark.parametrize("others", [{}, {"second": {"plugin": "refengine"}}], ids=["alone", "with-another"])
def test_the_three_modes_of_an_engine_that_holds_the_pool(tmp_path, others):
    dataset = write_questions(tmp_path / "once.jsonl", 3)
    with RealNode(SETTINGS, SMALLER_L1, HELD_BY_ENGINES, {"engine": others}) as node:
        plan = node.client.get_plan().plan_json
        bystanders = {u.id: u.pid for u in node.status().units if u.id != "kvtier-engine-ref"}
        done = bench(
            node,
            "compare",
            "ref",
            "--dataset",
            dataset,
            "--output",
            tmp_path / "out",
            "--max-tokens",
            2,
            "--yes",
        )
        print(done.stderr, done.stdout)
        assert done.returncode == 0
        assert_as_before(node, plan)
        assert {unit: node.pid(unit) for unit in bystanders} == bystanders
    nothing, _, pool = json.loads((tmp_path / "out" / "report.json").read_text())["runs"]
    assert nothing["hit_rate"] == 0
    assert pool["l3_share"] > 0.8
    assert pool["speed_up"] > 1


@pytest.mark.parametrize("moment", ["restart", "load"])
def test_ctrl_c_gives_the_engine_its_pool_back(tmp_path, moment):
    dataset = write_questions(tmp_path / "once.jsonl", 50)
    with RealNode(SETTINGS, HELD_BY_ENGINES) as node:
        plan = node.client.get_plan().plan_json
        pid = node.pid("engine-ref")
        has_come = {
            "restart": lambda: node.pid("engine-ref") != pid,
            "load": (tmp_path / "out" / "no-cache-cold" / "requests.jsonl").exists,
        }
        # A shell starts its background jobs with SIGINT ignored.
        python = ["env", "--default-signal=INT", sys.executable]
        argv = [*python, "-m", "kvtierd.cli", "--settings", node.settings, "bench", "compare", "ref"]
        with subprocess.Popen(
            [*argv, "--dataset", dataset, "--output", tmp_path / "out", "--yes"],
        ) as process:
            try:
                wait_until(has_come[moment], LONGEST_SECONDS, node.describe)
                process.send_signal(signal.SIGINT)
                assert process.wait(LONGEST_SECONDS) == 130
            finally:
                process.kill()
        assert_as_before(node, plan)
