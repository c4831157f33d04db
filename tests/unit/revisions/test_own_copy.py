"""What an operator's copy would undo, and how it is brought up to date."""

import types

import pytest

from kvtierd.cli.revisions.own_copy import OwnCopy
from kvtierd.errors import ClusterError
from kvtierd.revisions.main_file import removes_peer
from kvtierd.revisions.model import ClusterRevision, Content
from kvtierd.revisions.own_copy import find_undone_keys, merge_edits
from kvtierd.revisions.proposal import Head

BASE = """[pool]
dram = "1GiB"

[[engine]]
name = "chat"
port = 1

[[engine]]
name = "code"
port = 2
"""
THEIRS = BASE.replace("1GiB", "2GiB")


@pytest.mark.parametrize(
    ("own", "undone"),
    [
        (BASE.replace("port = 2", "port = 3"), ["pool.dram"]),
        (BASE.replace("1GiB", "3GiB"), ["pool.dram"]),
        (THEIRS.replace("port = 2", "port = 3") + "# taken over by hand", []),
    ],
)
def test_a_copy_must_have_what_a_colleague_has_changed(own, undone):
    assert find_undone_keys(BASE, THEIRS, own) == undone


def test_a_removed_engine_does_not_come_back_and_the_order_of_engines_does_not_count():
    head, chat, code = BASE.split("[[engine]]")
    assert find_undone_keys(BASE, f"{head}[[engine]]{code}", BASE) == ["engine.chat.name", "engine.chat.port"]
    assert find_undone_keys(BASE, f"{head}[[engine]]{code}[[engine]]{chat}", BASE) == []


def test_a_withdrawn_value_is_not_offered_again_but_its_correction_is():
    assert find_undone_keys(THEIRS, BASE, THEIRS + "devices = [0]", is_way_back=True) == ["pool.dram"]
    assert find_undone_keys(THEIRS, BASE, BASE.replace("1GiB", "3GiB"), is_way_back=True) == []


def test_a_copy_from_before_the_first_revision_does_not_undo_it(tmp_path):
    first = ClusterRevision.model_construct(
        number=1,
        nonce="n",
        content=Content(number=1, text=THEIRS),
        earlier=Content(number=0),
        changes=('pool.dram: "1GiB" -> "2GiB"',),
    )
    head = Head(1, first)
    file = tmp_path / "kvtierd.toml"
    copy = OwnCopy(file, types.SimpleNamespace(fetch={1: first}.get))
    copy.refuse_if_outdated(head, THEIRS.replace("port = 2", "port = 3"))

    file.write_text(BASE.replace("port = 2", "port = 3"))
    with pytest.raises(ClusterError, match="no record of its revision"):
        copy.refuse_if_outdated(head, file.read_text())
    kept, is_merged = copy.fetch(head)
    assert (file.read_text(), "port = 3" in kept.read_text(), is_merged) == (THEIRS, True, False)
    copy.refuse_if_outdated(head, BASE)  # now it is the operator's own edit


def test_both_edits_are_kept_with_their_comments():
    own = BASE.replace("port = 2", "port = 3  # why")
    assert merge_edits(BASE, THEIRS, own.replace("\n", "\r\n")) == own.replace("1GiB", "2GiB")
    assert merge_edits(BASE, THEIRS, THEIRS) == merge_edits(BASE, THEIRS, BASE) == THEIRS


@pytest.mark.parametrize(
    ("theirs", "own"),
    [
        (THEIRS, BASE.replace("1GiB", "3GiB")),
        (BASE + "nice = 1\n", BASE + "nice = 2\n"),
        (BASE + "[gateway]\n", BASE + "nice = 2\n"),
    ],
)
def test_edits_that_do_not_fit_are_not_merged(theirs, own):
    assert merge_edits(BASE, theirs, own) is None


def test_only_a_text_that_lists_the_peers_removes_one():
    text = '[cluster]\npeers = [{name = "a"}]'
    assert [removes_peer(text, "a"), removes_peer(text, "b"), removes_peer(BASE, "b"), removes_peer(None, "b")] == [
        False, True, False, False,
    ]  # fmt: skip
