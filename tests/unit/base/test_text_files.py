import gzip
import lzma
import os
import tracemalloc
from compression import zstd
from pathlib import Path
from unittest import mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvtierd.base import text_files
from kvtierd.base.text_files import (
    TextFileError,
    decode_chunks,
    open_bytes,
    read_json,
    read_lines,
    read_log,
    read_text,
    reraise_file_errors,
)
from kvtierd.errors import WorkloadError
from kvtierd.node.planning.inputs import read_inventory

BOM = b"\xef\xbb\xbf"
PACKINGS = [(bytes, ""), (gzip.compress, ".1.gz"), (zstd.compress, ".zst")]


@pytest.fixture(scope="module")
def file(tmp_path_factory):
    directory = tmp_path_factory.mktemp("text")

    def write(data, suffix=""):
        path = directory / f"it's mine.txt{suffix}"
        path.write_bytes(data)
        return path

    return write


def error_of(read, path, **options):
    with pytest.raises(TextFileError) as raised:
        list(read(path, **options))
    return raised.value


def log_of(path, max_line_bytes=1000):
    return "".join(read_log(path, max_line_bytes=max_line_bytes))


def chunks_of(path):
    with open_bytes(path) as stream:
        return list(decode_chunks(stream, path))


@pytest.mark.parametrize(("pack", "suffix"), PACKINGS)
def test_a_bom_crlf_and_compression_change_nothing(file, pack, suffix):
    path = file(pack(BOM + b"one\r\n") + pack("中文\r\n".encode()), suffix)
    assert read_text(path) == "one\n中文\n"
    assert list(read_lines(path)) == [(1, "one"), (2, "中文")]
    assert log_of(path).splitlines() == ["one", "中文"]


def test_concatenated_and_truncated_lines_from_a_pipe():
    reader, writer = os.pipe()
    os.write(writer, b"\0" * 5000 + b"one\r\ntwo\rthree\n" + BOM + b"four\n\0\0")
    os.close(writer)
    lines = list(read_lines(Path(f"/dev/fd/{reader}")))
    os.close(reader)
    assert lines == [(1, "one"), (2, "two"), (2, "three"), (3, "four")]


@pytest.mark.slow
@settings(max_examples=150, deadline=None, derandomize=True)
@given(st.lists(st.text("a中😀", max_size=6)), st.sampled_from(["\n", "\r\n"]), st.integers(1, 30))
def test_chunk_borders_change_nothing(file, texts, ending, size):
    whole = "".join(text + ending for text in texts)
    path = file(whole.encode())
    with mock.patch.object(text_files, "CHUNK_BYTES", size):
        assert list(read_lines(path)) == list(enumerate(texts, 1))
        assert "".join(chunks_of(path)) == log_of(path) == whole


@pytest.mark.parametrize("read", [read_text, read_lines, log_of, chunks_of])
@pytest.mark.parametrize(
    "data",
    [
        *("ab\n".encode(name) for name in ("utf-16", "utf-16-le", "utf-16-be", "utf-32", "utf-32-be")),
        lzma.compress(b"text", preset=0),
    ],
)
def test_wide_encodings_and_other_archives_are_not_utf8(file, read, data):
    error = error_of(read, file(data))
    assert (error.kind, error.problem) == ("encoding", "is not UTF-8 text")


@pytest.mark.parametrize("read", [read_text, read_lines, chunks_of])
@pytest.mark.parametrize("data", ["ab\ncd\n中文的问题\n".encode("gbk"), "ab\ncd\nGröße\n".encode("latin-1")])
def test_the_line_that_is_not_utf8_is_named(file, read, data):
    with mock.patch.object(text_files, "CHUNK_BYTES", 4):
        error = error_of(read, file(data))
    assert (error.kind, error.problem, error.line) == ("encoding", "is not UTF-8 text", 3)


def test_a_log_is_read_despite_bad_bytes(file):
    assert log_of(file(b"a\n\0\0\0\0\0caf\xe9\n\xe4\xb8")) == "a\ncaf\ufffd\n\ufffd"


@pytest.mark.parametrize("read", [read_text, read_lines, log_of, chunks_of])
@pytest.mark.parametrize(
    ("data", "suffix", "kind"),
    [
        (gzip.compress(b"text", mtime=0)[:-3], ".gz", "damaged"),
        (zstd.compress(b"text")[:-1], ".zst", "damaged"),
        (b"text", ".gz", "damaged"),
        (b"text", ".zst", "damaged"),
        (b"version https://git-lfs.github.com/spec/v1\n", "", "lfs-pointer"),
        (b"version https://git-lfs.github.com/spec/v1\n", ".gz", "lfs-pointer"),
    ],
)
def test_files_that_are_refused(file, read, data, suffix, kind):
    assert error_of(read, file(data, suffix)).kind == kind


@pytest.mark.parametrize(("pack", "suffix"), PACKINGS[1:])
def test_an_archive_that_is_cut_after_the_first_chunk(file, pack, suffix):
    path = file(pack(b"line\n" * 500_000)[:-2], suffix)
    assert error_of(log_of, path).kind == "damaged"


def test_zero_bytes_in_a_document_are_damage(file):
    error = error_of(read_text, file(b"a = 1\n\0\0\0"))
    assert (error.kind, error.line) == ("damaged", 2)


@pytest.mark.slow
@pytest.mark.parametrize(("pack", "suffix"), PACKINGS)
def test_limits_bound_the_memory_for_one_endless_line(file, pack, suffix):
    path = file(pack(b"x" * 40_000_000 + b"\nend\n"), suffix)
    tracemalloc.start()
    try:
        assert error_of(read_text, path, max_bytes=100).kind == "too-large"
        assert error_of(read_lines, path, max_line_bytes=100).kind == "long-line"
        assert log_of(path).lstrip("x") == "end\n"
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 15_000_000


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
