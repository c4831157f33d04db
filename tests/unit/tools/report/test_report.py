"""Reports: what may be compared, what is shown, and that a page needs nothing else."""

import json
import re
import struct
import xml.etree.ElementTree as ET
from html.parser import HTMLParser

import pytest
from hypothesis import given
from rich.cells import cell_len

from kvtierd.base.sanitize import sanitize
from kvtierd.errors import WorkloadError
from kvtierd.tools.load.results import read_result
from kvtierd.tools.report.plots import RunData, timeline_plot
from kvtierd.tools.report.rows import build_comparison_rows, incomparable_reason
from kvtierd.tools.report.table import (
    comparison_tables,
    format_comparison,
    format_latency,
    format_percent,
    format_run,
)
from kvtierd.tools.report.write import render_page, write_report
from tests.support.hostile_text import FEW, HOSTILE, assert_fit_for_people
from tests.unit.tools.report.sample_runs import COLD, WARM, records, result, run_directory

pytestmark = pytest.mark.slow


def test_a_speed_up_with_hits():
    cold, warm = build_comparison_rows([COLD, WARM])
    assert (cold["speed_up"], cold["hit_rate"]) == (None, 0)
    assert warm["hit_rate"] == 0.5
    assert warm["l3_share"] == 0.3
    assert warm["speed_up"] == pytest.approx(0.4095 / 0.1095)
    assert warm["ttft_reduction"] == pytest.approx(1 - 0.1095 / 0.4095)
    assert warm["no_speed_up_because"] == ""


@pytest.mark.parametrize(
    ("base", "other", "why"),
    [
        (COLD, result("w", ttft=0.1), "no hits"),
        (COLD, result("w", ttft=0.1, counters=False), "unknown"),
        (COLD, result("w", ttft=0.1, l3=500, complete=False), "not complete"),
        (result("c", complete=False), WARM, "not complete"),
        (COLD, result("w", ttft=0.1, l3=500, concurrency=8), "same work"),
        (COLD, result("w", ttft=0.1, l3=500, max_tokens=9), "same work"),
        (COLD, result("w", ttft=0.1, l3=500, ignore_eos=False), "same work"),
        (
            result("c", arrival="burst", burst_size=8),
            result("w", l3=500, arrival="burst", burst_size=2),
            "same work",
        ),
        (result("c", arrival="trace", speed=4), result("w", l3=500, arrival="trace", speed=1), "same work"),
        (
            COLD,
            result("w", ttft=0.1, l3=500, prompt_tokens=900),
            "900 tokens on average, the first run's 1,000",
        ),
        (result("c", l1=10_000), WARM, "no more hits"),
        (COLD, result("w", l3=500, failed=20), "succeeded"),
    ],
)
def test_no_speed_up_is_told_when_it_would_mislead(base, other, why):
    assert why in incomparable_reason(base, other)
    row = build_comparison_rows([base, other])[1]
    assert row["speed_up"] is None
    assert row["ttft_reduction"] is None
    text = format_comparison([build_comparison_rows([base, other])[0], row])
    assert " x" not in text.splitlines()[2]
    assert why in text


@pytest.mark.parametrize(("before", "after"), [(50, 65), (10_000, 10_200), (1000, None)])
def test_a_salt_other_answers_or_uncounted_prompts_keep_the_speed_up(before, after):
    cold = result("c", prompt_tokens=before, burst_size=1)
    warm = result("w", ttft=0.1, l3=500, prompt_tokens=after, burst_size=8)
    assert incomparable_reason(cold, warm) == ""


def test_the_table_of_several_runs():
    text = format_comparison(build_comparison_rows([COLD, WARM]))
    assert "3.74 x" in text
    assert "73.3%" in text
    assert "PARTIAL" not in text
    assert "PARTIAL" in format_comparison(build_comparison_rows([result("x", complete=False)]))


def test_one_run_as_text():
    text = format_run(result("r", l1=4_000, failed=2) | {"notes": ["be careful"]})
    assert "18 of 20 requests succeeded" in text
    assert "2 x timeout: late" in text
    assert "note: be careful" in text
    assert re.search(r"L1 +20,000 +4,000 +20.0% +20.0%", text)
    assert "L2" not in text  # there is none


def test_a_partial_run_says_so_first():
    assert format_run(result("r", complete=False)).startswith("PARTIAL (interrupted)")


def test_unknown_is_not_zero():
    assert (format_percent(None), format_latency(None)) == ("-", "-")
    assert "hit" not in format_run(result("r", counters=False)).lower()


def test_files(tmp_path):
    runs = [run_directory(tmp_path / "a", COLD), run_directory(tmp_path / "b", WARM)]
    made = write_report(runs, tmp_path / "out")
    names = {f.name for f in made.files}
    plots = {
        f"{n}.{e}" for n in ("ttft-distribution", "ttft-over-time", "comparison") for e in ("png", "svg")
    }
    assert names == plots | {"report.json", "report.txt", "report.html"}
    assert {file.stat().st_mode & 0o777 for file in made.files} == {0o600}  # errors may quote prompts
    for file in made.files:
        data = file.read_bytes()
        if file.suffix == ".png":
            assert data.startswith(b"\x89PNG")
            width, height = struct.unpack(">II", data[16:24])
            assert width > 600
            assert height > 300
        if file.suffix == ".svg":
            assert ET.fromstring(data).tag.endswith("svg")
        if file.suffix != ".png":
            assert b"EMULATED" not in data
    report = json.loads((tmp_path / "out" / "report.json").read_text())
    assert [r["label"] for r in report["runs"]] == ["no cache", "prefix cache + pool"]
    assert report["runs"][1]["speed_up"] == made.rows[1]["speed_up"]


def test_the_page_needs_nothing_else_and_escapes_what_came_from_outside(tmp_path):
    evil = "<script>alert(1)</script>"
    bad = result(evil, failed=1)
    bad["summary"]["errors"][0]["example"] = evil
    write_report([run_directory(tmp_path / "a", bad)], tmp_path / "out")
    page = (tmp_path / "out" / "report.html").read_text()
    assert "<script" not in page
    assert "&lt;script&gt;" in page
    assert all(address.startswith("data:") for address in re.findall(r"(?:src|href)=['\"]?([^'\" >]*)", page))
    assert page.count("data:image/png;base64,") == 2


def test_a_run_without_requests_and_counters_can_be_drawn(tmp_path):
    directory = run_directory(tmp_path / "a", result("r", counters=False) | {"timeline": []})
    (directory / "requests.jsonl").unlink()
    assert write_report([directory], tmp_path / "out").files


@pytest.mark.parametrize("content", [None, "", "[]", "{}", '{"kind": "other"}', '{"kind": "kvtierd-be'])
def test_what_is_no_run(tmp_path, content):
    (tmp_path / "a").mkdir()
    if content is not None:
        (tmp_path / "a" / "result.json").write_text(content)
    with pytest.raises(WorkloadError) as caught:
        write_report([tmp_path / "a"], tmp_path / "out")
    assert caught.value.stable_code == "report.no-run"
    assert str(tmp_path / "a") in caught.value.message


def test_without_matplotlib_it_says_what_to_install(tmp_path, monkeypatch):
    import sys

    monkeypatch.setitem(sys.modules, "matplotlib", None)
    with pytest.raises(WorkloadError) as caught:
        write_report([run_directory(tmp_path / "a", COLD)], tmp_path / "out")
    assert caught.value.stable_code == "workload.missing-package"
    assert "[workload]" in caught.value.hint


class Shown(HTMLParser):
    """What a browser shows of a page, and the tags in it."""

    def __init__(self, page):
        super().__init__()
        self.text, self.tags = "", set()
        self.feed(page)

    def handle_starttag(self, tag, attrs):
        self.tags.add(tag)

    def handle_data(self, data):
        self.text += data


def test_labels_and_errors_of_others_are_text_in_the_table_and_on_the_page():
    tags = Shown(render_page(build_comparison_rows([COLD]), [COLD], [], made_by="us")).tags

    @FEW
    @given(HOSTILE)
    def check(text):
        run = result(text, failed=1)
        run["summary"]["errors"][0]["example"] = text
        run["notes"] = [text]
        rows = build_comparison_rows([run, run])
        for shown in (format_run(run), format_comparison(rows)):
            assert_fit_for_people(shown, text)
        assert format_run(run).count("\n") == format_run(result("x", failed=1)).count("\n") + 1
        whole = Shown(render_page(rows, [run], [], made_by=text))
        assert_fit_for_people(whole.text, text)
        assert whole.tags <= tags | {"p", "span"}

    check()


def test_tables_are_straight_with_wide_characters():
    rows = build_comparison_rows([result("no cache"), result("前缀缓存"), result("é")])
    assert len({cell_len(line) for line in format_comparison(rows).splitlines()[1:4]}) == 1


def test_plots_take_any_label(tmp_path):
    labels = ("_old", "$x_$ 100 $", "\x00\x1b[31m<b>")
    for number, label in enumerate(labels):
        directory = tmp_path / str(number)
        directory.mkdir()
        (directory / "result.json").write_text(json.dumps(result(label)))
        lines = (json.dumps(record.as_dict()) for record in records())
        (directory / "requests.jsonl").write_text("\n".join(lines))
    made = write_report([tmp_path / str(n) for n in range(len(labels))], tmp_path / "report")
    for file in made.files:
        if file.suffix == ".svg":
            shown = "".join(ET.parse(file).getroot().itertext())
            assert all(sanitize(label) in shown for label in labels), file


@pytest.mark.parametrize("label", ["pool", "x" * 28, "x" * 36, "x" * 100, "前缀缓存" * 6])
def test_tables_fit_100_columns_with_every_figure(label):
    text = format_comparison(build_comparison_rows([COLD, WARM | {"label": label}]))
    assert max(map(cell_len, (text + format_run(WARM)).splitlines())) <= 100
    main, details = (" ".join(table.partition(label)[2].split()) for table in text.split("\n\n"))
    assert main == "50.0% 109.5 ms 109.5 ms 118.8 ms 73.3% 3.74 x"
    assert details == "20 0 20.0% - 30.0% 20.0 ms 1.10 s 100.0"


def test_the_timeline_marks_an_event_only_in_its_run():
    runs = [RunData(label, records(0.1), [], {}) for label in ("first", "second")]
    assert timeline_plot(runs, {"second": {"engine restarted": 5.0}}).svg.count("engine restarted") == 1


def test_the_timeline_has_room_for_a_run_that_is_slower_than_the_first():
    plot = timeline_plot([RunData("fast", records(0.1), [], {}), RunData("slow", records(800), [], {})])
    assert "800" in {text.strip() for text in ET.fromstring(plot.svg).itertext()}


def test_every_file_of_an_emulated_report_says_so(tmp_path):
    runs = [run_directory(tmp_path / run["label"], run | {"emulated": True}) for run in (COLD, WARM)]
    made = write_report(runs, tmp_path / "out")
    texts = [file for file in made.files if file.suffix in {".svg", ".txt", ".html"}]
    assert len(texts) == 5
    assert [file.name for file in texts if "EMULATED" not in file.read_text()] == []
    shown = Shown((tmp_path / "out/report.html").read_text()).text
    assert shown.index("EMULATED") < shown.index("3.74 x")
    assert "EMULATED" in format_run(WARM | {"emulated": True})


def test_an_emulated_run_beside_a_real_one_is_named_and_gives_no_speed_up():
    rows = build_comparison_rows([COLD | {"emulated": True}, WARM | {"emulated": False}])
    assert format_comparison(rows).startswith("EMULATED, not measured on an NPU: no cache\n")
    assert rows[1]["speed_up"] is None


def test_a_run_of_an_earlier_release_does_not_pass_for_one_on_an_npu(tmp_path):
    def shown(stored):
        (tmp_path / "result.json").write_text(json.dumps(stored))
        run = read_result(tmp_path)
        return Shown(render_page(build_comparison_rows([run]), [run], [], made_by="us")).text

    assert "emulated" not in COLD
    assert "not recorded" in shown(COLD)
    assert "not recorded" not in shown(COLD | {"emulated": False})
    tiers = COLD["tiers"] | {"source": "http://e/metrics, read as refengine"}
    assert "EMULATED" in shown(COLD | {"tiers": tiers})


def by_answers(run, hit_rate, *, is_lower_bound=False):
    return run | {
        "summary": run["summary"] | {"hit_rate": hit_rate, "hit_rate_is_lower_bound": is_lower_bound}
    }


def test_runs_through_a_gateway_are_compared_by_their_answers():
    cold = by_answers(result("cold", counters=False), 0.0)
    warm = by_answers(result("warm", ttft=0.1, counters=False), 0.44, is_lower_bound=True)
    silent = result("silent", ttft=0.1, counters=False)
    (_, *cells), _ = comparison_tables(build_comparison_rows([cold, warm, silent]))
    assert [(line[0], line[-1]) for line in cells] == [("0.0%", "-"), ("≥ 44.0%", "3.74 x"), ("-", "-")]
    assert "no more hits" in incomparable_reason(warm, by_answers(silent, 0.4))


def test_the_counters_go_before_the_answers():
    (row,) = build_comparison_rows([by_answers(WARM, 0.2, is_lower_bound=True)])
    assert (row["hit_rate"], row["hit_rate_is_lower_bound"]) == (0.5, False)


def test_a_comparison_names_the_runs_with_evictions():
    runs = [COLD | {"evicted_keys": 0}, WARM | {"evicted_keys": 100}]
    rows = build_comparison_rows(runs)
    for text in (format_comparison(rows), render_page(rows, runs, [], made_by="")):
        assert re.findall(r"evicted (\d+) keys during ([a-z +]+)", text) == [("100", "prefix cache + pool")]
