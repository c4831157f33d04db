"""What kvtierctl signs, and what it refuses to."""

import pytest

from kvtierd.errors import ClusterError
from kvtierd.revisions.main_file import digest_of
from kvtierd.revisions.model import NOT_ALLOWED, Content, Effect, Obstacle, Preview, Progress, RevisionFailure
from kvtierd.revisions.proposal import Head, complete_revision, find_lost_names, is_signed_already
from tests.unit.revisions.revision_lab import make_revision

OLD, NEW, OWN = (f"[pool]\ndram = '{size}GiB'\n" for size in (1, 2, 3))
DRAFT = make_revision(0, NEW)


def hosts(*texts):
    return {name: Preview(file_digest=digest_of(text)) for name, text in zip("abcd", texts, strict=False)}


def refusal(draft, previews):
    with pytest.raises(ClusterError) as caught:
        complete_revision(draft, 1, previews, [])
    return caught.value


def test_comments_layout_and_line_ends_are_no_edits():
    assert digest_of('\ufeff# the pool\r\npool.dram = "1GiB"\r\n') == digest_of(OLD) != digest_of(NEW)


def test_the_first_revision_replaces_the_file_that_most_hosts_have_and_no_other():
    assert complete_revision(DRAFT, 1, hosts(OLD, OLD, NEW), []).known_files == (digest_of(OLD),)
    assert "file of c has" in refusal(DRAFT, hosts(OLD, OLD, OWN)).message
    assert "file of c has" in refusal(DRAFT, hosts(NEW, NEW, OWN)).message
    assert "file of a and b has" in refusal(DRAFT, hosts(OLD, OWN)).message
    assert complete_revision(make_revision(0, NEW, drops_own_edits=True), 1, hosts(OLD, OWN), []).number == 1


def test_later_an_edit_stays_an_edit_though_most_hosts_have_it():
    draft = make_revision(0, NEW, known_files=(digest_of(OLD),))
    assert "file of b and c has" in refusal(draft, hosts(OLD, OWN, OWN)).message
    rolled_back_by_hand = {"a": Preview(file_digest=digest_of(OLD), has_own_edits=True)}
    assert refusal(draft, rolled_back_by_hand).stable_code == "revision.own-edits"


def with_variable(value, size=1):
    return f"pool.dram = '{size}GiB'\n[[engine]]\nname = 'e'\nenv.UPLOAD = '{value}'\n"


def sign_in_turn(*texts, has_passed=True):
    """Returns the last of the revisions that bring these texts to hosts which all had ``OLD``."""
    head = Head()
    for number, text in enumerate(texts, 1):
        content = Content(number=number, text=text)
        draft = make_revision(
            0, content=content, earlier=head.proven, known_files=head.list_known_files(content)
        )
        revision = complete_revision(draft, number, hosts(head.proven.text or OLD), [])
        head = Head(number, revision, (Progress(is_past_trial=has_passed),))
    return head.revision


def test_a_revision_has_no_digest_of_a_hidden_value_that_its_texts_lack():
    first = with_variable("hunter2")
    beside_its_text = sign_in_turn(first, with_variable("hunter3"))
    # The control: such a digest tells the right guess from a wrong one.
    assert digest_of(first) in beside_its_text.known_files
    assert digest_of(with_variable("letmein")) not in beside_its_text.known_files
    assert beside_its_text.earlier.text == first
    later = sign_in_turn(first, with_variable("hunter3"), with_variable("hunter3", size=2))
    assert later.known_files == (digest_of(later.earlier.text),)


def test_older_files_stay_known_while_the_hidden_values_stay():
    texts = [with_variable("hunter2", size) for size in (1, 2, 3, 4)]
    assert sign_in_turn(*texts).known_files == tuple(map(digest_of, (OLD, *texts[:-1])))


def test_the_hosts_own_file_stays_known_when_the_first_revision_is_corrected():
    corrected = sign_in_turn(with_variable("hunter2"), with_variable("hunter3"), has_passed=False)
    assert corrected.known_files == (digest_of(OLD),)


def test_one_refusal_stops_all_hosts_but_a_host_that_allows_no_revisions_stops_none():
    closed = Preview(obstacle=Obstacle(code=NOT_ALLOWED, message="closed"))
    refusing = Preview(obstacle=Obstacle(code="plan.refused", message="no such card"))
    assert complete_revision(DRAFT, 1, hosts(OLD) | {"b": closed}, []).number == 1
    assert refusal(DRAFT, {"a": closed, "b": closed}).stable_code == NOT_ALLOWED
    assert "c: no such card" in refusal(DRAFT, hosts(OLD) | {"b": closed, "c": refusing}).message


def test_a_name_is_lost_only_if_no_host_keeps_it():
    leaves = Preview(names_in_use=("chat", "coder"))
    assert find_lost_names({"a": leaves, "b": leaves, "c": Preview(names_after=("chat",))}) == ["coder"]


@pytest.mark.parametrize(
    ("progress", "proven"),
    [
        ([Progress(is_past_trial=True), Progress()], NEW),
        ([Progress()], OLD),
        (
            [
                Progress(is_past_trial=True),
                Progress(failure=RevisionFailure(revision_id="r", node="a", why="")),
            ],
            OLD,
        ),
        ([Progress(is_past_trial=True, held=("one",)), Progress(held=("other",))], OLD),
    ],
    ids=["passed", "on trial", "failed", "two texts"],
)
def test_the_way_back_leads_to_what_has_passed_its_trial(progress, proven):
    newest = make_revision(2, NEW, earlier=Content(number=1, text=OLD))
    assert Head(2, newest, tuple(progress)).proven.text == proven


def test_the_same_text_is_signed_again_only_if_a_host_has_something_to_do():
    ended = Head(1, make_revision(1, NEW), (Progress(),))
    under_way = Head(1, make_revision(1, NEW), (Progress(nodes=("a",)),))
    restarts = {"a": Preview(effect=Effect(units=("chat",)))}
    new = Content(number=2, text=NEW)
    assert is_signed_already(ended, new, hosts(NEW))
    assert is_signed_already(under_way, new, restarts)
    assert not is_signed_already(ended, new, restarts)
    assert not is_signed_already(ended, Content(number=2, text=OLD), hosts(NEW))
    assert not is_signed_already(under_way, Content(number=2, text=NEW, links={"/w": "v2"}), restarts)


def test_a_link_is_signed_only_if_a_host_has_it_and_all_can_switch_one():
    draft = make_revision(0, content=Content(number=1, text=NEW, links={"/w": "v2"}))
    having, lacking, of_0_7_0 = Preview(links=("/w",)), Preview(links=()), Preview()
    assert complete_revision(draft, 1, {"a": having, "b": lacking}, []).content.links == {"/w": "v2"}
    assert "no host has" in refusal(draft, {"b": lacking}).message
    assert "on b is too old" in refusal(draft, {"a": having, "b": of_0_7_0}).message
    assert Preview.decode(lacking.encode()) == lacking
