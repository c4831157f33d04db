"""host_shm plans without hugepages, and the plan says what that costs and how to get them."""

import re

import pytest

from kvtierd.plan.inventory import HugepagePool
from tests.support.plan_lab import GIB, MIB, configured, engine, host, plan

POOL_PAGES = 32768


def planned(host_pages=0, **pool):
    pages = (
        HugepagePool(page_size_bytes=2 * MIB, total_pages=host_pages, free_pages=host_pages),
        HugepagePool(page_size_bytes=GIB, total_pages=0, free_pages=0),
    )
    settings = configured(pool={"dram": "64GiB", "protocol": "host_shm", **pool}, engine=[engine()])
    made = plan(settings, host("a2-8cards", hugepages=pages))
    assert made.refusals == ()
    return made.hugepages.pages, {n.code: n.message for n in made.notes if n.code.startswith("hugepages.")}


@pytest.mark.parametrize(("host_pages", "code"), [(0, "hugepages.shm-slow"), (512, "hugepages.shm-too-few")])
def test_the_advice_reserves_enough_pages(host_pages, code):
    pages, notes = planned(host_pages)
    assert (pages, list(notes)) == (0, [code])
    advised = int(re.search(r"hugepages = (\d+)", notes[code])[1])
    assert advised >= POOL_PAGES
    assert planned(host_pages, hugepages=advised) == (advised, {})


def test_the_choice_of_the_operator_gets_no_note():
    assert planned(POOL_PAGES) == planned(hugepages="off") == (0, {})


def test_pages_that_host_shm_does_not_look_for_are_named():
    _, notes = planned(hugepages=64, hugepage_size="1GiB")
    assert list(notes) == ["hugepages.unused-size"]
