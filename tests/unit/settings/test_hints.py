"""Every line that a hint shows is put into the file, which must then pass and mean what was meant."""

import re
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvtierd.settings import Settings, check_settings
from kvtierd.settings.load import MAX_SHOWN_CORRECTIONS, check_drop_in
from kvtierd.settings.runtime_dir import find_runtime_dir
from kvtierd.settings.schema import model_of
from kvtierd.settings.syntax import parse_toml, with_ascii_syntax, with_right_brackets
from tests.support.mentions import Mentions

POOL = '[pool]\ndram = "1GiB"\n'
NAMED = 'name = "a"\nplugin = "x"\n'
ENGINE = f"{POOL}[[engine]]\n{NAMED}"
ARGS, ENV = ENGINE + "[engine.args]\n", ENGINE + "[engine.env]\n"
FREE_TABLES = ("[engine.args]\n", "[engine.env]\n", "[meta.conf]\n")
STATIC = POOL + '[cluster]\nmode = "static"\nmaster = "a"\n'
PEERS = 'peers = [{ name = "a", address = "10.0.0.1" }]\n'


@pytest.fixture(scope="module")
def check(tmp_path_factory):
    path = tmp_path_factory.mktemp("hints") / "kvtierd.toml"

    def run(text):
        path.write_text(text, encoding="utf-8")
        return check_settings(path, {})

    return run


def assert_hints_lead_to(check, typed, meant, *, is_all_shown=True):
    loaded, problems = check(typed)
    assert loaded is None
    lines = typed.split("\n")
    for problem in problems:
        if "may hold a secret" in problem.hint and not is_all_shown:
            lines[problem.line - 1] = with_ascii_syntax(lines[problem.line - 1])
            continue
        assert "write: " in problem.hint or problem.hint.endswith("remove the line"), problem
        lines[problem.line - 1] = problem.hint.partition("write: ")[2]
    loaded, problems = check("\n".join(lines))
    assert problems == ()
    assert loaded.model_dump_json() == check(meant)[0].model_dump_json()


@pytest.mark.parametrize(
    ("above", "typed", "meant"),
    [
        (ARGS, 'a = { b = false， c = "True, “x”，" } # “y”', 'a = { b = false, c = "True, “x”，" }'),
        (ARGS, "a = “你好，世界\u00a0１ #1”", 'a = "你好，世界\u00a0１ #1"'),
        (ARGS, "a = “it’s”\nb = ‘say “x”’", """a = "it’s"\nb = 'say “x”'"""),
        (ARGS, "c = −1\nd = ０．５\nmax–len = 1", "c = -1\nd = 0.5\nmax-len = 1"),
        (ARGS, 'a = """\n[engine]\n“x”，"""\nb ＝ true', 'a = "[engine]\\n“x”，"\nb = true'),
        (ENV, "A = “0,1”", 'A = "0,1"'),
        *(
            (ENGINE, f"model = {value}", 'model = "/m"')
            for value in (
                "“/m”", "”/m”", "„/m“", "‘/m’", '"/m”', '“/m"', "＂/m＂", '"“/m”"', '"/m\u200b"', '"\u202a/m"', '"/m\u00a0"',
            )
        ),
        *(
            (ENGINE, f"devices = {value}", "devices = [0, 1]")
            for value in ("[0，1]", "【0、1】", "[\n\u00a00，\n1\n］")
        ),
        (ENGINE, 'nodes = ["a", “b”]', 'nodes = ["a", "b"]'),
        (ENGINE, "\ufeffpo\u200brt\u00a0＝\u3000８１１３ ＃ note\n\u00a0", "port = 8113"),
        (POOL, 'headroom = "2GiB\u200b"\nhugepages = "“off”"', 'headroom = "2GiB"\nhugepages = "off"'),
        *((POOL, f"{header}\n{NAMED}", f"[[engine]]\n{NAMED}") for header in ("[engine]", "【engine】", "[[engine]")),
        ("", ARGS.replace("[[engine]]", "[engine]") + "a = true", ARGS + "a = true"),
        (POOL, *(f'{h}\n{NAMED}{h}\nname = "b"\nplugin = "x"' for h in ("[engine]", "[[engine]]"))),
        (ENGINE, "[[engine.args]]\na = 1", "[engine.args]\na = 1"),
        ("", '[[pool]]\ndram = "1GiB"', POOL),
        (STATIC, '[cluster.peers]\nname = "a"\naddress = "10.0.0.1"', PEERS),
        (STATIC, "peers = [\n{ name = “a”， address = “10.0.0.1” }，\n]", PEERS),
    ],
    ids=lambda text: text[-24:],
)  # fmt: skip
def test_the_suggested_lines_give_what_was_meant(check, above, typed, meant):
    assert_hints_lead_to(check, above + typed, above + meant, is_all_shown=not above.endswith(FREE_TABLES))


@pytest.mark.parametrize("example", sorted(Path("examples").glob("*.toml")), ids=str)
def test_an_example_that_went_through_a_chat_window(check, example):
    meant = example.read_text(encoding="utf-8")
    typed = re.sub(r'"([^"\n]*)"', r"“\1”", meant).replace(" = ", "\u00a0＝ ")
    assert_hints_lead_to(check, typed.replace("[[engine]]", "[engine]"), meant)


@pytest.mark.parametrize(
    "text",
    [
        *(
            f"{ARGS}a = {value}"
            for value in ("0,9", "32,768", "90%", "None", "{ b = null }", "on", "$HOME", "", "{", '"x" "y"', "1 b = 2")
        ),
        ARGS + "a = 1\na ＝ 2",
        ARGS + "a = “{“b”: 1}”",
        ENGINE + "model = “/m",
        ENGINE + "l3 ＝ True",
        ENGINE + "port = many",
        ENGINE + "user = False",
        ENGINE + "model = <path>",
        ENV + "A = [0, 1]",
        ENGINE + "devices = [0,\n[engine.args]",
        POOL + "headroom = 4G",
    ],
    ids=lambda text: text[-16:],
)  # fmt: skip
def test_no_line_is_suggested_that_is_a_guess_or_would_fail(check, text):
    (problem,) = check(text)[1]
    assert problem.line == text.count("\n") + 1
    assert problem.hint
    assert "write: " not in problem.hint


def test_an_invisible_character_is_named(check):
    assert check(POOL + "holders\u00a0= 1")[1][0].hint == Mentions("U+00A0")


def test_the_lines_above_a_fault_are_corrected_and_none_below(check):
    problems = check("[pool]\ndram = “1GiB”\nheadroom = 2GiB\nhugepages = “off”")[1]
    assert [(p.line, p.code) for p in problems] == [(2, "syntax"), (3, "syntax")]
    assert problems[0].hint.endswith('write: dram = "1GiB"')
    assert problems[1].hint == Mentions("quotes")


def test_a_file_is_refused_though_not_all_its_corrections_are_shown(check):
    loaded, problems = check(ARGS + "".join(f"a{number} ＝ 1\n" for number in range(150)))
    assert (loaded, len(problems)) == (None, MAX_SHOWN_CORRECTIONS)


@pytest.mark.slow
@settings(max_examples=2000, deadline=None, derandomize=True)
@given(
    st.sampled_from(['"', "'", '"""', "'''"]),
    st.lists(st.sampled_from([*"\"'“”‘’，\\#\n\u00a0", "\n[engine]\n"]), max_size=8).map("".join),
)
def test_no_valid_string_or_comment_is_corrected(quote, content):
    text = f'a = {quote}{content}{quote} # it\'s “x”\nb = "，"'
    if isinstance(parse_toml(text), dict) and "engine" not in parse_toml(text):
        assert with_right_brackets(with_ascii_syntax(text)) == text


@pytest.mark.parametrize(
    "text",
    [
        ARGS + "api-key = “s8675309”",
        ARGS + "api-key = s8675309",
        ENV + "HF_TOKEN = 86753098675309",
        ENGINE + 'port = "s8675309\u200b"',
    ],
)
def test_a_secret_is_not_repeated(check, text):
    (problem,) = check(text)[1]
    assert "8675309" not in str(problem)


def keys_with_examples(model=Settings, table=""):
    for name, field in model.model_fields.items():
        if inner := model_of(field):
            yield from keys_with_examples(inner, f"{table}.{name}".lstrip("."))
        elif field.examples:
            yield table, name


@pytest.mark.slow
def test_every_example_in_a_hint_is_valid_for_its_key(check):
    for table, key in keys_with_examples():
        header = f"[[{table}]]\n" if table in {"engine", "cluster.peers"} else f"[{table}]\n"
        (problem,) = (p for p in check(f"{header}{key} = [{{}}, ]")[1] if p.line == 2)
        for line in problem.hint.split("for example: ")[1].split(" or "):
            assert [p for p in check(header + line)[1] if p.line == 2] == []


@pytest.mark.parametrize(
    "text",
    [
        f"{POOL}[cluster]\n{PEERS}",
        f'{POOL}[cluster]\nmode = "etcd"\n{PEERS}',
        f'{POOL}[observe]\nexporter = "0.0.0.0:9400"\n',
        f'{ENGINE}image = "img:1"\n',
    ],
)
def test_the_lines_that_a_rule_asks_for_satisfy_it(check, text):
    (problem,) = check(text)[1]
    lines = re.findall(r'\w+ = (?:\{.*\}|"[^"]*")', problem.message)
    assert check(text + "\n".join(lines))[1] == ()


PIECES = [
    *"[]{}()\"'“”,，=:#;\\ \n\r\u00a0\u2028.-1",
    "a = ",
    "devices = ",
    "True",
    "engine",
    "[engine]",
    "[[pool]]",
]


@pytest.mark.slow
@settings(max_examples=200, deadline=None, derandomize=True)
@given(st.sampled_from(["", ENGINE, ARGS, ENV]), st.lists(st.sampled_from(PIECES), max_size=12))
def test_any_text_gives_settings_or_problems(check, above, pieces):
    loaded, problems = check(above + "".join(pieces))
    assert (loaded is None) == bool(problems)


@pytest.mark.parametrize(
    ("text", "alone", "with_main"),
    [
        ("[pool]\nevict_high = 85", [], []),
        ("[pool]\nevict_high = 70", [], ["pool"]),
        ("[pool]\nevict_high = 200", ["pool.evict_high"], ["pool.evict_high"]),
        ('[[engine]]\nname = "a"\nport = 9000', [], []),
        ('[[engine]]\nname = "b"', [], ["engine.1.plugin"]),
        ('[[engine]]\nplugin = "x"', ["engine.0.name"], ["engine.1.name"]),
    ],
)
def test_a_drop_in_alone_and_with_its_main_file(tmp_path, text, alone, with_main):
    file, main = tmp_path / "conf.d/10.toml", tmp_path / "kvtierd.toml"
    file.parent.mkdir()
    file.write_text(text)
    found, problems = check_drop_in(file, {})
    assert (found, [p.key for p in problems]) == (None, alone)
    main.write_text(ENGINE)
    found, problems = check_drop_in(file, {})
    assert (found, [p.key for p in problems]) == (main, with_main)


@pytest.mark.parametrize(
    ("line", "encoding"),
    [('runtime＝"/x"', "utf-8"), ('\u200bruntime = "/x"', "utf-8"), ('runtime = "/x"', "utf-16")],
)
def test_a_garbled_runtime_directory_never_leads_to_the_default_daemon(tmp_path, line, encoding):
    (tmp_path / "conf.d").mkdir()
    (tmp_path / "conf.d/10.toml").write_text(f"[paths]\n{line}\n", encoding=encoding)
    (tmp_path / "kvtierd.toml").write_text(POOL)
    assert find_runtime_dir(tmp_path / "kvtierd.toml", {}) is None


def test_lines_that_end_with_a_carriage_return_alone(check):
    assert check(POOL.replace("\n", "\r"))[0].pool.dram == 1024**3
