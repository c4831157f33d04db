import gzip
import lzma
import os
import subprocess
from pathlib import Path
from unittest import mock

import pytest
import zstandard
from hypothesis import given, settings
from hypothesis import strategies as st

from kvtierd.base import text_files
from kvtierd.base.text_files import (
    TextFileError,
    read_chunks,
    read_json,
    read_lines,
    read_text,
    reraise_file_errors,
)
from kvtierd.errors import WorkloadError
from kvtierd.node.planning.inputs import read_inventory

BOM = b"\xef\xbb\xbf"


@pytest.fixture(scope="module")
def file(tmp_path_factory):
    path = tmp_path_factory.mktemp("text") / "it's mine.txt"

    def write(data):
        path.write_bytes(data)
        return path

    return write


def error_of(read, path, **options):
    with pytest.raises(TextFileError) as raised:
        list(read(path, **options))
    return raised.value


@pytest.mark.parametrize("pack", [bytes, gzip.compress, zstandard.compress])
def test_concatenated_and_truncated_logs_from_a_pipe(pack):
    data = pack(b"\0" * 5000 + b"one\r\ntwo\rthree\n") + pack(BOM + "中文".encode()[:-1])
    reader, writer = os.pipe()
    os.write(writer, data)
    os.close(writer)
    positions = []
    lines = list(read_lines(Path(f"/dev/fd/{reader}"), progress=positions.append))
    os.close(reader)
    assert lines == [(1, b"one"), (2, b"two"), (2, b"three"), (3, "中".encode())]
    assert positions == [len(data)]


@pytest.mark.slow
@settings(max_examples=150, deadline=None, derandomize=True)
@given(st.lists(st.text("a中😀", max_size=6)), st.sampled_from(["\n", "\r\n"]), st.integers(1, 30))
def test_chunk_borders_change_nothing(file, texts, ending, size):
    path, bad = file("".join(text + ending for text in texts).encode()), []
    with mock.patch.object(text_files, "CHUNK_BYTES", size):
        found = list(read_lines(path, max_line_bytes=10, on_bad_line=bad.append))
        pieces = [chunk.decode() for _, chunk in read_chunks(path, split_long_lines=True)]
    lines = list(enumerate((text.encode() for text in texts), 1))
    assert found == [(number, line if len(line) <= 10 else b"") for number, line in lines]
    assert [error.line for error in bad] == [number for number, line in lines if len(line) > 10]
    assert "".join(pieces) == "".join(text + "\n" for text in texts)


@pytest.mark.parametrize(("read", "pack"), [(read_text, bytes), (read_lines, gzip.compress)])
@pytest.mark.parametrize(
    ("data", "line", "text"),
    [
        *(
            ("ab\n中文\n".encode(name), 1, "ab\n中文\n")
            for name in ("utf-16", "utf-16-le", "utf-16-be", "utf-32")
        ),
        ("ab\n中文的问题\n".encode("gbk"), 2, "ab\n中文的问题\n"),
        ("ab\n“Größe” für\n".encode("cp1252"), 2, "ab\n“Größe” für\n"),
        ("ab\nGröße\n".encode("latin-1"), 2, "ab\nGröße\n"),
        ("中文\n".encode() + b"a\xffb\n", 2, "中文\nab\n"),
    ],
)
def test_the_suggested_command_converts_the_file(file, read, pack, data, line, text):
    path = file(pack(data))
    error = error_of(read, path)
    assert (error.kind, error.line) == ("encoding", line)
    converted = path.with_suffix(".utf8.txt")
    converted.unlink(missing_ok=True)
    subprocess.run(["sh", "-c", error.hint.partition(": ")[2]], check=False, timeout=30)
    assert read_text(converted) == text


def test_bad_lines_can_be_reported_one_by_one(file):
    bad = []
    lines = read_lines(file(b"a\n\xff\n\xfe\nb"), on_bad_line=bad.append)
    assert list(lines) == [(1, b"a"), (2, b""), (3, b""), (4, b"b")]
    assert [error.line for error in bad] == [2, 3]


@pytest.mark.parametrize(
    ("data", "kind"),
    [
        (gzip.compress(b"text", mtime=0)[:-3], "damaged"),
        (zstandard.compress(b"text")[:-1], "damaged"),
        (b"a = 1\n\0\0\0", "damaged"),
        (lzma.compress(b"text", preset=0), "encoding"),
        (b"version https://git-lfs.github.com/spec/v1\n", "lfs-pointer"),
        (gzip.compress(b"x" * 101, mtime=0), "too-large"),
    ],
)
def test_files_that_are_refused(file, data, kind):
    assert error_of(read_text, file(data), max_bytes=100).kind == kind


@pytest.mark.parametrize("above", [b"", BOM, b"Welcome\r\n\r\n[sudo] password:\n[2026-01-01] {ok}\n[1] 42\n"])
def test_json_below_a_greeting(file, above):
    assert read_json(file(above + b'[\n{"a": 1}\n]\n')) == [{"a": 1}]


@pytest.mark.parametrize(
    ("data", "line"),
    [(b'Hi\n{\n"a": True}', 3), (b'{"a": 1}\n{"a": 2}', 2), (b'a": [\n{"b": 1}', 1), (b"", None)],
)
def test_a_part_of_broken_json_is_never_taken_for_the_document(file, data, line):
    error = error_of(read_json, file(data))
    assert (error.kind, error.line) == ("not-json", line)


def test_an_inventory_saved_from_a_windows_terminal(file):
    original = Path("tests/fixtures/inventory/a2-8cards.json")
    saved = BOM + b"Authorized users only.\r\n" + original.read_bytes().replace(b"\n", b"\r\n")
    assert read_inventory(file(saved)) == read_inventory(original)


def test_callers_keep_their_codes(tmp_path):
    for path, code in ((tmp_path, "other"), (tmp_path / "none", "gone")):
        with (
            pytest.raises(WorkloadError) as raised,
            reraise_file_errors(WorkloadError, "other", {"missing": "gone"}),
        ):
            read_text(path)
        assert raised.value.stable_code == code
