"""One [[engine]] with several lists of devices."""

import pytest

from kvtierd.settings import Settings, check_settings
from kvtierd.settings.difference import diff_settings, difference_lines
from kvtierd.settings.load import check_drop_in
from kvtierd.settings.replicas import find_accidental_renames

TABLE = '[[engine]]\nname = "q"\nplugin = "p"\n'


def with_table(**keys):
    return Settings(engine=[{"name": "q", "plugin": "p", "port": 8100, **keys}])


def places(settings):
    return [(engine.name, engine.devices, engine.resolve_port(9000)) for engine in settings.engine]


def check(directory, main, drop_in=None):
    (directory / "kvtierd.toml").write_text(main)
    if drop_in:
        (directory / "conf.d").mkdir()
        (directory / "conf.d/host.toml").write_text(drop_in)
    return check_settings(directory / "kvtierd.toml", {})


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({"devices": [[0, 1], [3, 2]]}, [("q", (0, 1), 8100), ("q-npu2", (3, 2), 8102)]),
        ({"devices": [[6], [2]]}, [("q-npu6", (6,), 8106), ("q-npu2", (2,), 8102)]),
        ({"devices": [[4], [0]], "base_device": 4}, [("q", (4,), 8100), ("q-npu0", (0,), 8096)]),
        ({"devices": [[0], [5]], "port": None}, [("q", (0,), 9000), ("q-npu5", (5,), 9005)]),
        ({"devices": [[4], [0]], "port": [7001, 7000]}, [("q-npu4", (4,), 7001), ("q", (0,), 7000)]),
        ({"devices": [4, 5]}, [("q", (4, 5), 8100)]),
    ],
)
def test_name_and_port_follow_from_the_lowest_device(keys, expected):
    assert places(with_table(**keys)) == expected


def test_the_engine_of_a_single_list_has_the_same_values_as_the_first_of_several():
    (before,) = with_table(devices=[4, 5], host="127.0.0.1").engine
    after, added = with_table(devices=[[4, 5], [6, 7]], base_device=4, host="127.0.0.1").engine
    assert after.model_dump() == before.model_dump()
    assert added.has_host
    assert not with_table(devices=[[0], [1]]).engine[1].has_host


def test_a_drop_in_changes_all_replicas_and_replaces_their_lists(tmp_path):
    drop_in = '[[engine]]\nname = "q"\ndevices = [[2], [3]]\nargs.x = 1\n'
    settings, _ = check(tmp_path, f"{TABLE}devices = [[0], [1], [2]]\n", drop_in)
    assert [(each.name, each.args) for each in settings.engine] == [
        ("q-npu2", {"x": 1}),
        ("q-npu3", {"x": 1}),
    ]


def test_a_drop_in_for_one_replica_is_told_to_name_the_table(tmp_path):
    _, (problem,) = check(
        tmp_path, f"{TABLE}devices = [[0], [1]]\n", '[[engine]]\nname = "q-npu1"\nnice = 1\n'
    )
    assert problem.file.endswith("host.toml")
    assert "write name = 'q'" in problem.hint


def test_a_drop_in_alone_may_leave_the_lists_to_another_file(tmp_path):
    (tmp_path / "ports.toml").write_text(f"{TABLE}port = [8100, 8101]\n")
    assert check_drop_in(tmp_path / "ports.toml", {}) == (None, ())


@pytest.mark.parametrize(
    ("lines", "line", "key", "words"),
    [
        ("devices = [[0, 1], [1, 2]]", 8, "devices", "device 1 twice"),
        ("devices = [[0, 1], []]", 8, "devices", "empty"),
        ("devices = [0, [1]]", 8, "devices", "mixes numbers and lists"),
        ("devices = [[0], [1, 64]]", 8, "devices.1.1", "63"),
        ("devices = [[0], [1]]\nport = [8100]", 9, "port", "1 port, but devices has 2 lists"),
        ("devices = [[0], [1]]\nport = [8100, 8100]", 9, "port", "port 8100 twice"),
        ("devices = [[0], [1]]\nport = [8100, 80]", 9, "port.1", "1025"),
        ("devices = [[0], [9]]\nport = 65530", 9, "port", "port 65539"),
        ("devices = [[0], [9]]\nbase_device = 9\nport = 1030", 10, "port", "port 1021"),
        ("devices = [0, 1]\nport = [8100, 8101]", 9, "port", "only for replicas"),
        ("devices = [4]\nbase_device = 4", 9, "base_device", "only for replicas"),
        ("devices = [[0], [1]]\nnice = 99", 9, "nice", "19"),
    ],
)
def test_a_mistake_is_named_once_at_its_line_also_after_other_replicas(tmp_path, lines, line, key, words):
    earlier = '[[engine]]\nname = "a"\nplugin = "p"\ndevices = [[10], [11], [12]]\n'
    _, (problem,) = check(tmp_path, f"{earlier}{TABLE}{lines}\n")
    assert (problem.line, problem.key) == (line, f"engine.1.{key}")
    assert words in problem.message


@pytest.mark.parametrize(
    ("first", "second", "words"),
    [
        (("q", [[0], [1]]), ("q-npu1", [5]), "replica of 'q' on devices [1]"),
        (("q-npu1", [5]), ("q", [[0], [1]]), "replica of 'q' on devices [1]"),
        (("q", [[1]]), ("q", [[2]]), "two engines are named 'q'"),
        (("a", [0]), ("q" * 58, [[9], [10]]), "devices [10] would have a name of 64 characters"),
    ],
)
def test_a_name_that_is_taken_or_too_long_is_refused(tmp_path, first, second, words):
    tables = [
        f'[[engine]]\nname = "{name}"\nplugin = "p"\ndevices = {lists}\n' for name, lists in (first, second)
    ]
    _, (problem,) = check(tmp_path, "".join(tables))
    assert problem.line == 6
    assert words in str(problem)


@pytest.mark.parametrize(
    ("one", "other", "is_accidental"),
    [
        ({"devices": [4]}, {"devices": [[4], [5]]}, True),
        ({"devices": [4]}, {"devices": [[0], [4]]}, True),
        ({"devices": [4]}, {"devices": [[4], [5]], "base_device": 0}, False),
        ({"devices": [4]}, {"devices": [[4], [5]], "base_device": 4}, False),
        ({"devices": [0]}, {"devices": [[0], [5]]}, False),
        ({"devices": [0, 1]}, {"devices": [[0], [1]]}, False),
    ],
)
def test_a_rename_by_brackets_alone_is_found_in_both_directions(one, other, is_accidental):
    engines = (with_table(**one).engine, with_table(**other).engine)
    assert bool(list(find_accidental_renames(*engines))) == is_accidental
    assert bool(list(find_accidental_renames(*reversed(engines)))) == is_accidental


def changes(old, new):
    return difference_lines(diff_settings(with_table(**old), with_table(**new)))


def test_one_edit_is_one_line_of_changes():
    devices = {"devices": [[0], [2], [10]], "name": "q3.5"}
    assert changes(devices | {"args": {"max-model-len": 1}}, devices | {"args": {"max-model-len": 2}}) == [
        "engine.q3.5.args.max-model-len: 1 -> 2 (for q3.5, q3.5-npu2 and q3.5-npu10)"
    ]


def test_a_replica_that_comes_or_goes_shows_only_its_devices_and_port():
    assert changes({"devices": [[0], [2]], "model": "/m"}, {"devices": [[2], [4]], "model": "/m"}) == [
        'engine: ["q", "q-npu2"] -> ["q-npu2", "q-npu4"]',
        "engine.q-npu4.devices: (not set) -> [4]",
        "engine.q-npu4.port: (not set) -> 8104",
        "engine.q.devices: [0] -> (not set)",
        "engine.q.port: 8100 -> (not set)",
    ]


def test_a_new_table_shows_its_settings_once():
    lines = changes({"name": "old"}, {"devices": [[0], [2]], "model": "/m"})
    assert [line for line in lines if ".model" in line] == [
        'engine.q.model: (not set) -> "/m" (for q and q-npu2)'
    ]
