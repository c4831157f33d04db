"""Links of weights, on real files."""

from pathlib import Path

import pytest

from kvtierd.errors import HostError
from kvtierd.host.view import HostView
from kvtierd.plan.model import KeyPlan
from kvtierd.rollout.decision import why_link_is_left_out
from kvtierd.rollout.revision import Contents, Revision
from kvtierd.rollout.weight_links import LinkChange, plan_links, switch_links
from tests.support.node_lab import unit_spec

pytestmark = pytest.mark.slow


@pytest.fixture
def link(tmp_path):
    for directory in ("v1/chat", "v2/chat", "empty"):
        (tmp_path / directory).mkdir(parents=True)
    (tmp_path / "current").symlink_to("v1")
    return tmp_path / "current"


def loading(link):
    return {"chat": {f"{link}/chat": f"{link.parent}/v1/chat"}, "other": {f"{link}-2": f"{link}-2"}}


@pytest.mark.parametrize("is_shared", [False, True])
async def test_only_the_engines_below_a_link_restart_and_the_way_back_is_what_they_had_loaded(
    link, is_shared
):
    if is_shared:
        await switch_links(HostView(), {str(link): f"{link.parent}/v2"})
    change = await plan_links({str(link): "v2"}, loading(link))
    assert change.relinked == {"chat"}
    await switch_links(HostView(), change.targets)
    assert link.readlink() == Path("v2")
    await switch_links(HostView(), change.earlier)
    assert link.readlink() == Path("v1")


@pytest.mark.parametrize(
    ("name", "target", "code"),
    [
        ("current", "v3", "weights.missing"),
        ("current", "empty", "weights.missing"),
        ("v1", "v2", "weights.no-link"),
    ],
)
async def test_what_would_leave_an_engine_without_weights_is_refused(link, name, target, code):
    with pytest.raises(HostError) as caught:
        await plan_links({str(link.parent / name): target}, loading(link))
    assert caught.value.stable_code == code


async def test_a_host_without_the_link_has_nothing_to_do(link):
    assert await plan_links({str(link.parent / "absent"): "v2"}, loading(link)) == LinkChange()


@pytest.mark.parametrize(
    ("old_id", "new_id", "target", "is_left_out"),
    [("1", "1", "/v2", True), ("1", "2", "/v2", False), ("", "", "/v2", False), ("1", "1", "/v1", False)],
)
def test_a_start_brings_no_other_weights_under_the_same_weights_id(old_id, new_id, target, is_left_out):
    def revision(stated, target):
        return Revision(
            spec=unit_spec("kvtier-engine-e"),
            weights=KeyPlan(stated=stated),
            contents=Contents(real_paths={"/w": target}),
        )

    assert bool(why_link_is_left_out(revision(old_id, "/v1"), revision(new_id, target))) == is_left_out
