import pytest

from kvtierd.base.wording import join_names, merge_engine_notes, pluralize, state_sentence, with_unit_names


def test_a_sentence_names_units_without_the_prefix():
    text = "kvtier-engine-a waits for kvtier-pool-0 (kvtier-meta-main: planned), kvtier-engine-b_2."
    assert with_unit_names(text) == "engine-a waits for pool-0 (meta-main: planned), engine-b_2."


@pytest.mark.parametrize(
    "text",
    [
        "/var/log/kvtierd/stacks/kvtier-engine-a/1.txt",
        "see kvtier-engine-a.log",
        "systemctl status kvtier-engine-a.service",
        "the container kvtier-engine-a",
        "kvtierd.unit=kvtier-engine-a",
        "the user kvtier-engine, or kvtier-gateway",
        "systemctl stop 'kvtier-engine-*'",
    ],
)
def test_the_names_of_other_things_stay(text):
    assert with_unit_names(text) == text


def test_a_state_is_said_in_words_that_fit():
    assert state_sentence("it", "backoff", "exit 1") == "it waits for its next try: exit 1"
    assert state_sentence("it", "starting") == "it is starting"


def test_counts_and_lists():
    assert [pluralize(1, "process"), pluralize(2, "process"), pluralize(0, "unit")] == [
        "1 process",
        "2 processes",
        "0 units",
    ]
    assert [join_names("a"), join_names("ab"), join_names("abcd")] == ["a", "a and b", "a, b, c and d"]
    assert join_names("abcdefgh") == "a, b, c and 5 others"


def test_engines_share_a_note():
    notes = ["engine a: slow", "EMULATED", "engine b: slow", "engine b: small"]
    assert merge_engine_notes(notes) == ["engines a and b: slow", "EMULATED", "engine b: small"]
