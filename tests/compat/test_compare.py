"""What counts as a break and what does not, on Python signatures, command lines and settings as they are written."""

import dataclasses
from typing import Literal

import pytest
from pydantic import AliasChoices, BaseModel, Field

from tests.compat.compare import breaks
from tests.compat.json_fields import json_fields
from tests.compat.record import as_text
from tests.compat.settings_keys import settings_keys
from tests.compat.words import parameters


def old(a: int, b: str = "x", *, c: Literal["p", "q"] = "p"): ...


def more(a: int | None, b: str = "x", d: int = 0, *, c: Literal["p", "q", "r"] = "p", e: float = 1): ...


def by_name_too(a: int, b: str = "x", c: Literal["p", "q"] = "p"): ...


def needs_more(a: int, b: str = "x", *, c: Literal["p", "q"] = "p", e: int): ...


def in_between(a: int, d: int = 0, b: str = "x", *, c: Literal["p", "q"] = "p"): ...


def other_default(a: int, b: str = "y", *, c: Literal["p", "q"] = "p"): ...


def fewer_choices(a: int, b: str = "x", *, c: Literal["p"] = "p"): ...


def without_one(a: int, *, c: Literal["p", "q"] = "p"): ...


def told(before, after):
    return [str(one) for one in breaks(before, after, ("f",))]


@pytest.mark.parametrize("new", [old, more, by_name_too])
def test_a_signature_that_takes_what_the_old_one_took(new):
    assert told(parameters(old), parameters(new)) == []


@pytest.mark.parametrize(
    ("new", "expected"),
    [
        (needs_more, ["f > e: is new and required"]),
        (in_between, ["f > b > given: no longer has place 1"]),
        (other_default, ["f > b > default: was 'x', is 'y'"]),
        (fewer_choices, ["f > c > type: no longer has 'q'"]),
        (without_one, ["f > b: is gone"]),
    ],
)
def test_a_signature_that_does_not(new, expected):
    assert told(parameters(old), parameters(new)) == expected


@dataclasses.dataclass
class Old:
    a: int
    b: tuple[int, ...] = ()


@dataclasses.dataclass
class Wider:
    a: float
    b: tuple[int | None, ...] = ()
    c: str = ""


@dataclasses.dataclass
class Narrower:
    a: int
    c: str
    b: tuple[int, ...] = ()


def test_fields_are_parameters():
    assert told(parameters(Old), parameters(Wider)) == []
    assert "f > c: is new and required" in told(parameters(Old), parameters(Narrower))
    assert "f > a > type: no longer has float" in told(parameters(Wider), parameters(Old))


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        ({"min": 1, "max": 9}, {"min": 0, "max": 10}, []),
        ({"min": 1, "max": 9}, {}, []),
        ({"min": 1}, {"min": 2}, ["f > min: was 1, is 2"]),
        ({"type": ["int"]}, {"type": ["int"], "max": 9}, ["f > max: was None, is 9"]),
        ({"required": True}, {"default": 5}, []),
        (
            {"default": 5},
            {"required": True},
            ["f > default: was 5, is None", "f > required: was None, is True"],
        ),
        ({"default": [1]}, {"default": [1, 2]}, ["f > default: was [1], is [1, 2]"]),
        ({"type": ["list"]}, {"type": ["list"], "default": [1]}, ["f > default: was None, is [1]"]),
        ({"A": {"number": 0}}, {"A": {"number": 0}, "B": {"number": 1}}, []),
        ({"A": {"number": 0}}, {"A": {"number": 1}}, ["f > A > number: was 0, is 1"]),
        (["a", "b"], ["b", "c"], ["f: no longer has a"]),
        ({"x": ["a"], "y": {}}, {}, ["f > x: is gone", "f > y: is gone"]),
    ],
)
def test_rules_and_words(before, after, expected):
    assert told(before, after) == expected


class Pool(BaseModel):
    size: int = Field(1, ge=1, le=8)


class ClearerPool(BaseModel):
    holders: int = Field(1, ge=0, validation_alias=AliasChoices("holders", "size"))
    more: str = "x"


class StricterPool(BaseModel):
    size: int = Field(1, ge=2, le=8)
    more: str


def test_settings_may_get_a_second_name_and_laxer_rules():
    before = settings_keys(Pool, {})
    assert told(before, settings_keys(ClearerPool, {})) == []
    assert told(before, settings_keys(StricterPool, {"more": "x"})) == [
        "f > more: is new and required", "f > size > min: was 1, is 2",
    ]  # fmt: skip


def test_json_fields_are_known_by_path_and_type():
    before = json_fields({"at": None, "units": [{"id": "a", "env": {"PATH": "x"}}]})
    assert before["units[].env.*"] == ["string"]
    assert (
        told(before, json_fields({"at": 1.5, "units": [{"id": "a", "env": {"HOME": "x"}, "more": 1}]})) == []
    )
    assert told(before, json_fields({"at": 1.5, "units": [{"id": 7, "env": {"HOME": "x"}}]})) == [
        "f > units[].id: no longer has string"
    ]


def test_a_record_is_json_in_short_lines():
    text = as_text({"b": {str(n): ["word"] * 3 for n in range(20)}, "a": 1})
    assert max(map(len, text.splitlines())) < 125
    assert text.index('"a"') < text.index('"b"')
