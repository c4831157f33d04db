"""Written settings look like the manual's, and parse to the values that were given."""

import tomllib

import pytest

from kvtierd.errors import SettingsError
from kvtierd.settings.toml_text import format_settings_toml, format_toml_value


def test_the_layout():
    mounts = [f"/data/{letter * 30}:/{letter}" for letter in "abc"]
    first = {"name": "a", "args": {"port": 1, "config": {"sizes": [1, 2]}}, "env": {}, "devices": [0, 1]}
    settings = {"node": {}, "engine": [first, {"mounts": mounts}], "meta": {"user": "u", "conf": {}}}
    assert format_settings_toml(settings).splitlines() == [
        *("[meta]", 'user = "u"', ""),
        *("[[engine]]", 'name = "a"', "devices = [0, 1]", ""),
        *("[engine.args]", "port = 1", ""),
        *("[engine.args.config]", "sizes = [1, 2]", ""),
        *("[[engine]]", "mounts = [", *(f'    "{mount}",' for mount in mounts), "]"),
    ]


def test_another_engine_can_be_added_to_a_short_one():
    text = format_settings_toml({"engine": [{"name": "a"}]}) + '[[engine]]\nname = "b"'
    assert tomllib.loads(text) == {"engine": [{"name": "a"}, {"name": "b"}]}


@pytest.mark.parametrize(
    "value",
    [
        "a = [\n    1,\n]",
        "\t\x1b\x9b\u202e\\\u2028",
        ["[", ",", "]"],
        [[1], [], [{"a.b": [2]}]],
        {"a": {}},
        0.5,
    ],
)
def test_any_value_comes_back_and_hides_nothing(value):
    settings = {"engine": [{"args": {"x": value}}, {"name": "b"}], "loose": value}
    text = format_settings_toml({"engine": settings["engine"], "loose": [value]})
    assert tomllib.loads(text) == {**settings, "loose": [value]}
    assert text.replace("\n", "").isprintable()
    assert "\n" not in format_toml_value(value)
    assert tomllib.loads(f"x = {format_toml_value(value)}") == {"x": value}


@pytest.mark.parametrize("engine", ["a", ["a", {"name": "b"}], {"name": "a"}])
def test_engines_of_a_wrong_type_are_written_too(engine):
    assert tomllib.loads(format_settings_toml({"engine": engine})) == {"engine": engine}


def test_a_key_set_to_null_is_left_out_and_a_null_in_a_list_refused():
    text = format_settings_toml({"engine": [{"args": {"a": {"b": None, "c": 1}}}]})
    assert tomllib.loads(text) == {"engine": [{"args": {"a": {"c": 1}}}]}
    with pytest.raises(SettingsError):
        format_settings_toml({"engine": [{"args": {"a": [1, None]}}]})
