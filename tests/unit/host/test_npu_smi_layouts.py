"""A changed layout of npu-smi is read rightly or called unknown, and no unit waits because of a misreading."""

import asyncio

import pytest

from kvtierd.host.inventory import read_npus
from kvtierd.host.npu.npu_smi import parse_info, parse_mapping
from kvtierd.host.view import CommandResult, HostView
from tests.support.mentions import Mentions
from tests.support.plan_lab import configured, engine, host, plan
from tests.support.recorded_runner import RecordedRunner
from tests.unit.doctor.fake_host import examined
from tests.unit.host.tree import FIXTURES, plant

BUSY_PID = 71123  # on card 0 of 950pr


def table(name, old="", new=""):
    text = (FIXTURES / "host" / "npu-smi" / f"{name}.txt").read_text()
    assert old in text
    return text.replace(old, new)


def host_that_prints(root, text):
    answers = [
        CommandResult(("npu-smi", "info"), 0, text),
        CommandResult(("npu-smi", "info", "-m"), 0, table("mapping-950")),
    ]
    plant(root, {"/dev/davinci0": "", "/etc/ascend_install.info": "", f"/proc/{BUSY_PID}/stat": "1 (x) S 1"})
    npus, problems, processes, fault = asyncio.run(read_npus(HostView(root, RecordedRunner(answers))))
    return host("a5-8", npus=npus, npu_problems=problems, npu_processes=processes, npu_smi_fault=fault)


def plan_on(inventory, device, **options):
    return plan(configured(engine=[engine(devices=[device])]), inventory, **options)


def test_on_a_950_only_the_busy_card_is_held(tmp_path):
    inventory = host_that_prints(tmp_path, table("950pr"))
    assert plan_on(inventory, 0).unit("kvtier-engine-e").blocked == Mentions("device 0", f"pid {BUSY_PID}")
    assert plan_on(inventory, 1).unit("kvtier-engine-e").blocked is None


@pytest.mark.parametrize("heading", ["NPU Util(%)", "NPU(%)", "Chip Load(%)", "Device Busy", "AI Core (%)"])
@pytest.mark.parametrize("name", ["a2-910b3", "a3-phy-id", "a3-wide-26", "310p"])
def test_a_new_heading_is_not_taken_for_one_of_its_words(name, heading):
    assert parse_info(table(name, "AICore(%)", heading)) == parse_info(table(name))


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("NPU ID | Name", "Index  | Name"),
        ("Health", "Status"),
        ("NPU Util(%)", "NPU        "),
        ("| 3      |", "| 3-0    |"),
        ("| 3      |", "| 2      |"),
        ("| OK ", "| on | OK "),
        ("HBM-Usage(MB)", "HBM-Usage(GB)"),
        ("Process id", "PID       "),
        ("Process memory(MB)", "Process memory(GB)"),
        (f"| {BUSY_PID}", f"| host:{BUSY_PID}"),
        ("|", "│"),
    ],
)
def test_an_unknown_layout_is_reported_and_the_card_is_neither_held_nor_called_free(tmp_path, old, new):
    inventory = host_that_prints(tmp_path, table("950pr", old, new))
    made = plan_on(inventory, 0, owned_pids={BUSY_PID})
    assert made.unit("kvtier-engine-e").blocked is None
    assert "card.unknown" in [note.code for note in made.notes]
    for check in ("npu-smi", "hbm", "held"):
        assert examined(f"ascend.{check}", tmp_path, inventory=inventory, plan=made).severity == "unknown"


def test_an_alarm_counts_although_the_processes_are_unknown(tmp_path):
    inventory = host_that_prints(tmp_path, table("950pr", "Process id", "PID").replace("OK", "Alarm"))
    assert plan_on(inventory, 1).unit("kvtier-engine-e").blocked == Mentions("Alarm")


def test_a_process_is_not_put_on_the_first_die_for_want_of_a_chip_column():
    report = parse_info(table("a3-wide-26", "NPU     Chip", "NPU     Die "))
    assert (report.processes, report.problems) == ((), (Mentions("unknown layout"),))


@pytest.mark.parametrize("name", ["a|b", "Process id", "npu-smi 1", "two  blanks", ""])
def test_the_name_of_a_process_cannot_hide_it(name):
    report = parse_info(table("950pr", "python3", name))
    assert [(process.pid, process.name) for process in report.processes] == [(BUSY_PID, name)]
    assert report.problems == ()


def test_other_memory_is_not_taken_for_missing_hbm():
    (npu,) = parse_info(table("910prob", "0    / 32768", " " * 12)).npus
    assert npu.hbm_total_bytes is None


def test_a_card_without_figures_leaves_the_others_readable():
    figures = "0                     0    / 0                 4120  / 98304"
    report = parse_info(table("950dt-wide", figures, "NA  NA / NA  NA / NA"))
    assert [npu.hbm_total_bytes for npu in report.npus] == [None, 96 * 1024**3]
    assert report.problems == (Mentions("card 0"),)


def test_an_old_release_without_a_list_of_processes_keeps_its_figures():
    report = parse_info("\n".join(table("910prob").splitlines()[:9]))
    assert (report.npus[0].hbm_used_bytes, report.problems) == (0, ())


def test_a_mapping_with_an_empty_column_is_not_used():
    assert parse_mapping(table("mapping-950", "8", " ")) == ()
