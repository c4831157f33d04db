"""The guide's two scenarios, with ``dataset convert`` and ``bench run``: documents asked twice, and dialogues.

Each goes to an engine with its prefix cache and the pool, and to an equal one without any cache. Only the hits are
asserted. The times are printed beside the guide's result.
"""

import dataclasses
import json

import pytest

from tests.guide.guide_lab import GuideLab
from tests.guide.outcomes import ScenarioResult
from tests.guide.programs import generated_model
from tests.support.demo_node import kvtierctl

WITH_POOL = "vllm1"
WITHOUT_CACHE = "vllm2"
L1_BLOCKS = 24  # far fewer than a scenario has, so that the pool is needed

pytestmark = [pytest.mark.real, pytest.mark.release, pytest.mark.timeout(1800)]


@pytest.fixture(scope="module")
def lab():
    # One request at a time: vLLM counts the lookup of one that waits for room in L1 again at every step.
    engine = {"args": {"num-gpu-blocks-override": L1_BLOCKS, "max-num-seqs": 1}}
    lab = GuideLab(model=generated_model("100m"), engine=engine)
    lab.node.configure({"engine": {WITHOUT_CACHE: {"args": {"l3": "off", "enable-prefix-caching": False}}}})
    with lab:
        yield lab


def make_dataset(lab, output, *options, records, words):
    sample = output.with_name("sample.jsonl")
    size = (f"--records={records}", f"--min-length={words}", f"--max-length={words + 10}")
    kvtierctl(lab.node, "dataset", "sample", f"--output={sample}", *size)
    files = ("--input", str(sample), f"--output={output}")
    kvtierctl(lab.node, "dataset", "convert", *files, f"--top-n={records}", "--min-length=0", *options)


def bench(lab, engine, dataset, concurrency):
    files = (f"--dataset={dataset}", f"--output={dataset.with_name(engine)}")
    # Random weights choose tokens without text too, and the first token counts only when it has some.
    letter = json.loads((lab.model / "tokenizer.json").read_text())["model"]["vocab"]["a"]
    extra = json.dumps({"logit_bias": {letter: 100}})
    load = (f"--concurrency={concurrency}", "--max-tokens=2", "--warm-up=1", f"--extra={extra}")
    run = json.loads(kvtierctl(lab.node, "bench", "run", f"--engine={engine}", *files, *load, "--json"))
    assert run["complete"]
    assert run["summary"]["failed"] == 0
    return run


@pytest.fixture
def compare(lab, record_property):
    def run(scenario, dataset, concurrency):
        computed = bench(lab, WITHOUT_CACHE, dataset, concurrency)
        cached = bench(lab, WITH_POOL, dataset, concurrency)
        result = ScenarioResult(
            scenario=scenario,
            requests=cached["summary"]["requests"],
            hit_rate=cached["tiers"]["hit_rate"],
            pool_share=cached["tiers"]["l3"]["share"],
            computed_ttft_seconds=computed["summary"]["ttft_seconds"]["mean"],
            cached_ttft_seconds=cached["summary"]["ttft_seconds"]["mean"],
        )
        record_property("scenario", dataclasses.astuple(result))
        assert not (computed["tiers"] or {}).get("hit_tokens")
        return result

    return run


def test_documents_that_are_asked_twice_hit_almost_half(lab, compare, tmp_path):
    dataset = tmp_path / "documents.jsonl"
    make_dataset(lab, dataset, "--output-format=qa", "--repeat=2", records=8, words=175)

    result = compare("documents asked twice", dataset, concurrency=1)

    # The end of each document fills no whole block.
    assert 0.4 <= result.hit_rate <= 0.5
    assert result.pool_share > 0.2


def test_dialogues_hit_their_earlier_turns(lab, compare, tmp_path):
    dataset = tmp_path / "dialogues.json"
    make_dataset(lab, dataset, "--output-format=multi-turn", "--repeat=1", "--rounds=4", records=16, words=55)

    result = compare("dialogues of four turns", dataset, concurrency=4)

    # Four turns send ten questions, six of them for a second time.
    assert 0.4 <= result.hit_rate <= 0.65
    assert result.pool_share > 0
