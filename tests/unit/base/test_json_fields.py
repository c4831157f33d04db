"""Fields are read and replaced as Python's parser would have it."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtierd.base.json_fields import (
    MAX_MEMBERS,
    REPLACED_BYTES,
    FieldReader,
    finish,
    list_members,
    replace_fields,
    to_utf8,
)

TEXTS = st.lists(
    st.sampled_from(['"', "\\", "\ud800", "\U0001f600", "NaN", "Infinity", "ud", "{", ",", "é"]), max_size=4
).map("".join)
VALUES = st.recursive(
    st.none() | st.floats() | st.integers() | TEXTS,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXTS, inner, max_size=3),
    max_leaves=6,
)
OBJECTS = st.dictionaries(st.sampled_from("abc") | TEXTS, VALUES, max_size=5)
read = FieldReader("ab").read


def same(first, second):
    return json.dumps(first, sort_keys=True) == json.dumps(second, sort_keys=True)


@given(OBJECTS, st.sampled_from(["utf-8", "utf-8-sig", "utf-16", "utf-32-be"]), st.sampled_from([None, 1]))
def test_all_that_python_parses_is_read_and_changed_alike(content, encoding, indent):
    body = json.dumps(content, indent=indent).encode(encoding)
    content = json.loads(body)
    text = to_utf8(body)

    found = {name: json.loads(bytes(value)) for name, value in read(text).items()}
    changed = b"".join(replace_fields(text, finish(list_members(text)), {"a": None, "b": b"7"}))

    assert same(found, {name: content[name] for name in "ab" if content.get(name) is not None})
    assert same(json.loads(changed), {name: content[name] for name in content.keys() - {"a"}} | {"b": 7})


@pytest.mark.parametrize("other", [b"1.10", b"NaN", b"-Infinity", rb'"\uD800"'])
def test_of_two_fields_with_one_name_the_last_counts_and_both_are_replaced(other):
    text = b'{"a": 1, "x": %b, "\\u0061": 22}' % other
    assert read(text) == {"a": b"22"}
    assert (
        b"".join(replace_fields(text, finish(list_members(text)), {"a": b"3"})) == b'{"x": %b,"a":3}' % other
    )


@pytest.mark.parametrize("text", [b"", b"[]", b"NaN", b'{"a": }', b'{"a": 1} x', b'{"a":' + b"[" * 100_000])
def test_what_is_no_object_is_a_value_error(text):
    with pytest.raises(ValueError, match=r"."):
        read(text)


def test_any_number_of_fields_is_read_but_only_so_many_are_listed():
    text = b'{%b"a": 1}' % (b'"x": 0,' * MAX_MEMBERS)
    assert read(text) == {"a": b"1"}
    with pytest.raises(ValueError, match="more than 10,000 fields"):
        finish(list_members(text))


@pytest.mark.parametrize("bytes_in_first_pass", range(10))
def test_an_extension_is_found_where_two_passes_meet(bytes_in_first_pass):
    text = b'{"x":'.ljust(REPLACED_BYTES - bytes_in_first_pass) + b'Infinity, "a": 1}'
    assert read(text) == {"a": b"1"}
