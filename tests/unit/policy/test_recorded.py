import json

import pytest

from kvtierd.errors import StateError
from kvtierd.observe.snapshot import Snapshot
from kvtierd.policy.recording import format_snapshot_line, parse_snapshot_line
from kvtierd.policy.simulate import parse_recording, simulate_policy
from tests.support.mentions import InOrder
from tests.support.scenes import GIB, NOW, PRESSED, QUIET, at, policy, pool, snapshot


def recording(seconds, window=PRESSED, step=5.0):
    scene = snapshot(pool=pool(window))
    return [format_snapshot_line(at(NOW + i * step, scene)) for i in range(int(seconds / step) + 1)]


def read_values(values):
    return parse_snapshot_line(json.dumps(values), 1)


def test_a_snapshot_comes_back_as_it_was():
    scene = snapshot()
    assert parse_snapshot_line(format_snapshot_line(scene), 1) == scene
    assert read_values({"now_seconds": 1, "node": "a"}) == Snapshot(1.0, "a")


def test_unknown_keys_are_passed_over():
    kept = json.loads(format_snapshot_line(snapshot()))
    kept["later"] = {"x": 1}
    kept["pool"]["later"] = 5
    assert read_values(kept) == snapshot()


@pytest.mark.parametrize(
    ("change", "words"),
    [
        (lambda k: k.update(now_seconds="soon"), "now_seconds"),
        (lambda k: k.update(is_master=1), "is_master"),
        (lambda k: k["pool"].update(capacity_bytes=1.5), "pool.capacity_bytes"),
        (lambda k: k["pool"].update(capacity_bytes=True), "pool.capacity_bytes"),
        (lambda k: k["pool"].update(windows=[]), "pool.windows"),
        (lambda k: k["pool"]["windows"].update(five={}), "five"),
        (lambda k: k["engines"].append(7), "engines.2"),
        (lambda k: k.update(peers={}), "peers"),
        (lambda k: k.pop("node"), "node"),
    ],
)
def test_a_value_of_another_kind_is_named(change, words):
    kept = json.loads(format_snapshot_line(snapshot()))
    change(kept)
    with pytest.raises(StateError) as told:
        read_values(kept)
    assert words in told.value.why


@pytest.mark.parametrize("line", ["{", "[]", "5", "null", '{"now_seconds": 1}', "<html>", "[" * 100_000])
def test_a_line_that_is_no_snapshot_is_named_by_its_number(line):
    with pytest.raises(StateError) as told:
        list(parse_recording([format_snapshot_line(snapshot()), "", line]))
    assert told.value.stable_code == "state.picture-unreadable"
    assert "line 3" in told.value.message
    with pytest.raises(StateError):
        parse_snapshot_line(line, 1)


@pytest.mark.slow
def test_a_recording_tells_what_would_have_been_decided_and_when():
    found = simulate_policy(parse_recording(recording(1500)), policy())
    assert (found.snapshots, found.first_seconds, found.last_seconds) == (301, NOW, NOW + 1500)
    acts = [d for d in found.decided if not d.proposal.is_advice]
    assert [d.at_seconds - NOW for d in acts] == [300.0, 1200.0]
    told = acts[0].as_dict()
    assert json.loads(json.dumps(told)) == told
    assert told["action"] == {"kind": "AddHolder", "node": "b", "bytes": 16 * GIB}
    assert told["text"] == InOrder("add", "16 GiB", "b")
    assert found.kept_back["pool-small"]["holds"] > 50
    assert found.kept_back["pool-small"]["the effect of the last growth is still being measured"] > 50


@pytest.mark.slow
def test_another_policy_decides_otherwise():
    lines = recording(1500)
    assert (
        len(
            simulate_policy(
                parse_recording(lines),
                policy(grow_hold=60.0, cooldown=300.0, settle=60.0),
            ).decided
        )
        > 2
    )
    assert simulate_policy(parse_recording(lines), policy(off=("pool-small", "idle-memory"))).decided == ()
    assert simulate_policy(parse_recording(recording(1500, QUIET)), policy()).decided == ()


def test_an_empty_recording():
    found = simulate_policy(parse_recording([]), policy())
    assert (found.snapshots, found.first_seconds, found.decided) == (0, None, ())
