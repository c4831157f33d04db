import gzip
import json
from compression import zstd

import pytest

from kvtierd.errors import WorkloadError
from kvtierd.tools.dataset.records import Skips, read_records, read_values

pytestmark = pytest.mark.orjson


def records(path, skips=None, **more):
    return [record for _, record in read_records(path, skips or Skips(), **more)]


def write(tmp_path, content: bytes):
    suffix = {b"\x1f\x8b": ".gz", b"\x28\xb5": ".zst"}.get(content[:2], "")
    path = tmp_path / f"d.jsonl{suffix}"
    path.write_bytes(content)
    return path


LINES = [{"a": i, "text": "wörter\u2028\x85 " * 5} for i in range(20)]
TEXT = "".join(json.dumps(line, ensure_ascii=False) + "\n" for line in LINES).encode()


@pytest.mark.parametrize(
    "content",
    [
        TEXT,
        TEXT.removesuffix(b"\n"),
        TEXT.replace(b"\n", b"\r\n"),
        b"\xef\xbb\xbf" + TEXT,
        b"\n \n" + TEXT.replace(b"\n", b"\n\n"),
        gzip.compress(TEXT),
        gzip.compress(TEXT[:500]) + gzip.compress(TEXT[500:]),
        zstd.compress(TEXT),
        zstd.compress(TEXT[:500]) + zstd.compress(TEXT[500:]),
        json.dumps(LINES).encode(),
        b"\xef\xbb\xbf \n" + json.dumps(LINES, indent=2, ensure_ascii=False).encode(),
        gzip.compress(json.dumps(LINES).encode()),
        TEXT.replace(b"\n", b"\r"),
        b"\0" * 5000 + TEXT,
        json.dumps({"version": 1, "data": LINES, "count": 20}).encode(),
        json.dumps({"authors": [{"name": "x"}], "set": {"data": LINES}}, indent=2).encode(),
        "\n".join(json.dumps(line, indent=2) for line in LINES).encode(),
    ],
)
def test_the_same_records_come_out_of_every_packing(tmp_path, content):
    skips = Skips()
    assert records(write(tmp_path, content), skips) == LINES
    assert skips.total == 0


@pytest.mark.slow
def test_records_larger_than_a_chunk_and_split_over_chunks(tmp_path):
    big = [{"n": n, "text": "\\x" * (700_000 + n)} for n in range(4)]
    assert records(write(tmp_path, json.dumps(big).encode())) == big
    assert records(write(tmp_path, "\n".join(map(json.dumps, big)).encode())) == big


def test_a_line_that_is_not_utf8_is_an_error_with_its_place(tmp_path):
    with pytest.raises(WorkloadError, match=r"d\.jsonl:2 is not UTF-8") as caught:
        records(write(tmp_path, '{"a": 1}\n{"b": "缓存"}'.encode("gbk")))
    assert caught.value.stable_code == "dataset.encoding"


def test_a_last_line_that_is_cut_inside_a_character_is_left_out(tmp_path):
    skips = Skips()
    assert records(write(tmp_path, '{"a": 1}\n{"b": "缓存'.encode()[:-1]), skips) == [{"a": 1}]
    assert skips.as_dict() == {"not JSON": {"count": 1, "first": "d.jsonl:2"}}


def test_a_log_of_requests_is_read_despite_bad_bytes(tmp_path):
    log = b"caf\xe9\nINFO 07-01 15:19:55 Received request 1: prompt: 'Hi', params: max_tokens=5\n"
    assert [record["prompt"] for record in records(write(tmp_path, log))] == ["Hi"]


def test_a_document_as_python_writes_it(tmp_path):
    written = [{"hash": 2**64 - 1, "score": float("inf"), "text": "\ud83d中 \ude00"}]
    assert records(write(tmp_path, json.dumps(written).encode())) == written


@pytest.mark.parametrize("delimiter", ",;\t")
def test_csv_as_a_spreadsheet_saves_it(tmp_path, delimiter):
    text = '\ufeffMy export\r\n\r\nContext| Length\r\n"a, ""b""\r\nc"|"1,500"\r\n|\r\n007|3\r\nx|1|2\r\n'
    skips = Skips()
    got = records(write(tmp_path, text.replace("|", delimiter).encode()), skips)
    assert got == [{"context": 'a, "b"\nc', "length": 1500}, {"context": "007", "length": 3}]
    assert list(skips.as_dict().values()) == [{"count": 1, "first": "d.jsonl:8"}]


def test_csv_with_old_line_endings_and_a_footer(tmp_path):
    got = records(write(tmp_path, b"prompt,id\ra,1\rb,2\r(2 rows)\r"))
    assert [record["prompt"] for record in got] == ["a", "b"]
    assert records(write(tmp_path, b"prompt\ra\rb\r")) == [{"prompt": "a"}, {"prompt": "b"}]


def test_a_greeting_above_a_document_is_counted(tmp_path):
    skips = Skips()
    assert records(write(tmp_path, b"[motd] Welcome\n" + json.dumps(LINES).encode()), skips) == LINES
    assert skips.total == 1


def test_what_is_left_out_is_counted_with_its_first_place(tmp_path):
    content = b'{"a": 1}\n[1]\nnonsense\n"text"\n{"b": NaN}\n' + b"[" * 5000 + b"\n"
    skips = Skips()
    kept = records(write(tmp_path, content), skips)
    assert kept[0] == {"a": 1}
    assert len(kept) == 2
    assert skips.as_dict() == {
        "not a JSON object": {"count": 2, "first": "d.jsonl:2"},
        "not JSON": {"count": 2, "first": "d.jsonl:3"},
    }
    assert "2 x not a JSON object (first: d.jsonl:2)" in list(skips.lines())


def test_a_line_beyond_the_limit_is_skipped_and_the_next_one_is_read(tmp_path):
    skips = Skips()
    path = write(tmp_path, b'{"a": 1}\n{"b": "' + b"x" * 3_000_000 + b'"}\n{"c": 3}')
    assert records(path, skips, max_record_bytes=1000) == [{"a": 1}, {"c": 3}]
    assert skips.count("a line longer than 1,000 bytes") == 1


def test_a_line_of_just_the_limit_is_read(tmp_path):
    path = write(tmp_path, b'{"a": 1}\n{"a": 2}')
    assert records(path, max_record_bytes=8) == [{"a": 1}, {"a": 2}]


@pytest.mark.parametrize(
    ("content", "code"),
    [
        (b"version https://git-lfs.github.com/spec/v1\noid sha256:ab\nsize 1\n", "dataset.lfs-pointer"),
        ('{"a": 1}\n'.encode("utf-16"), "dataset.encoding"),
        (b"\x7fELF\2\1\1" + bytes(9) + b"\3\0>\0\1\0\0\0\x10\0\0\0@\0", "dataset.encoding"),
        (gzip.compress(TEXT)[:-20], "dataset.damaged"),
        (zstd.compress(TEXT)[:-5], "dataset.damaged"),
        (b"\x28\xb5\x2f\xfd" + b"x" * 50, "dataset.damaged"),
        (b'[{"a": 1}, {"b": ', "dataset.array"),
        ('[\n{"a": 1}\n,{"a": "缓存"}\n]'.encode("gbk"), "dataset.encoding"),
        ("question\nq\n缓存\n".encode("gbk"), "dataset.encoding"),
        (b'question\n"open\nnext\n', "dataset.csv"),
        (b'{"passages": [{"text": "a"}], "question": "q"}', "dataset.array"),
        (b'[{"a": 1}', "dataset.array"),
        (b'[{"a": 1}, nonsense]', "dataset.array"),
    ],
)
def test_a_file_that_cannot_be_used_says_why(tmp_path, content, code):
    with pytest.raises(WorkloadError) as caught:
        records(write(tmp_path, content))
    assert caught.value.stable_code == code
    assert caught.value.hint


def test_a_missing_file_and_a_directory(tmp_path):
    for path in (tmp_path / "none", tmp_path):
        with pytest.raises(WorkloadError) as caught:
            records(path)
        assert caught.value.stable_code == "dataset.unreadable"


def test_progress_reaches_the_size_of_the_file(tmp_path):
    path, told = write(tmp_path, gzip.compress(TEXT)), []
    list(read_values(path, Skips(), progress=told.append))
    assert told == sorted(told)
    assert told[-1] == path.stat().st_size
