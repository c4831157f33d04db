"""What an engine would say to a command line, by its profile."""

import json

import pytest

from kvtierd.plan.engine_profile import EngineProfile, argument_problems, digest_value

PROFILE = EngineProfile.from_stored(
    {
        "package": "engine",
        "version": "2.0",
        "options": [
            {"names": ["--tensor-parallel-size", "-tp"], "accepts": ["whole"]},
            {"names": ["--max-model-len"], "accepts": ["whole", "size"]},
            {"names": ["--memory"], "accepts": ["whole", "number"]},
            {"names": ["--name"], "accepts": ["word"]},
            {"names": ["--api-key"], "accepts": ["word"], "count": "+"},
            {"names": ["--dtype"], "accepts": ["word"], "choices": ["auto", "half"]},
            {"names": ["--enable-x", "--no-enable-x"]},
            {"names": ["--old"], "accepts": ["word"], "count": "?", "removed": "use --new N"},
            {"names": ["--aged"], "deprecated": "--fresh"},
            {"names": ["--more"], "accepts": ["object"]},
            {"names": ["--transfer"], "accepts": ["object"]},
        ],
        "verdicts": {
            f"--tensor-parallel-size {digest_value('two')}": "no int",
            f"--dtype {digest_value('HALF')}": "",
        },
        "tables": {
            "more": {
                "keys": ["known"],
                "refused": {"gone": "gone has been replaced by known"},
                "strict": True,
            },
            "transfer.extra": {"keys": ["backend"]},
        },
    }
)


def said(words: str) -> list[tuple[str, bool]]:
    return [
        (f"{found.text} | {found.hint}", found.fatal) for found in argument_problems(words.split(), PROFILE)
    ]


@pytest.mark.parametrize(
    "words",
    [
        "--tensor-parallel-size 2 -tp 2 --tensor_parallel_size=2 --max-model-len 32K --memory 0.9 --memory 1",
        # Forms that an earlier release has stored decide nothing, and the parser's verdict goes before the choices.
        "--memory None --max-model-len auto --name two --dtype HALF",
        "--name -1 --api-key a b c --dtype half --enable-x --no-enable-x --tensor-parallel 4",
        '--more {"known":1} --more.known 1 --transfer {"of":[{"extra":{"backend":"x"}}]}',
    ],
)
def test_what_fits_is_silent(words):
    assert said(words) == []


@pytest.mark.parametrize(
    ("words", "text", "fatal"),
    [
        ("--max-model-lex 2K", "engine 2.0 has no option --max-model-lex | did you mean --max-model-len?", True),
        ("-tp two", "engine 2.0 rejects the value of -tp: no int | the engine's --help shows what it takes", True),
        ("--dtype haf", "--dtype does not take 'haf' | did you mean 'half'? it takes auto, half", True),
        ("--enable-x true", "--enable-x takes no value, and 'true' is one | ", True),
        ("--name", "--name has no value | ", True),
        ("--old", "engine 2.0 stops at --old: use --new N | ", True),
        ("--aged", "--aged is deprecated in engine 2.0 | write --fresh instead", False),
        ('--more {"gone":1}', "more: engine 2.0 refuses gone: gone has been replaced by known | ", True),
        ('--more {"knwn":1}', "more: engine 2.0 knows no knwn | did you mean known?", True),
        ('--transfer {"extra":{"bakend":1}}', "transfer: engine 2.0 knows no bakend | did you mean backend?", False),
    ],
)  # fmt: skip
def test_what_does_not_fit_is_named_with_what_would(words, text, fatal):
    assert said(words) == [(text, fatal)]


def test_an_unknown_engine_refuses_nothing():
    assert list(argument_problems(["--anything"], EngineProfile())) == []
    assert EngineProfile().has("anything") is None
    assert (PROFILE.has("enable-x"), PROFILE.has("old"), PROFILE.has("nothing")) == (True, False, False)
    assert (PROFILE.has_key("more", "known"), PROFILE.has_key("none", "x")) == (True, None)


def test_a_profile_survives_an_inventory():
    assert EngineProfile.from_stored(json.loads(PROFILE.model_dump_json())) == PROFILE
