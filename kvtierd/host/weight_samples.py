"""A program that fingerprints a model's files from samples.

It reads one JSON list from stdin: the models' paths, earlier fingerprints by stamp, and ``[uid, gid, *groups]`` of the
user to read as (empty for the current one). For each file it prints a JSON line: path, name, stamp, fingerprint, and the
file's real path, size and time of modification.

Hosts compare fingerprints. Another sampling or choice of files needs a new version of identities.
"""

import hashlib
import json
import os
import re
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

SAMPLE_BYTES = 4096
LENGTH_BYTES = 8  # a safetensors file has the length of its JSON header, then the header, then the tensors
MAX_HEADER_BYTES = 100_000_000  # the limit of the safetensors format
LARGE_BYTES = 64 * 1024**2  # such a file may hold weights, whatever its name
SETTLED_SECONDS = 2.0  # a younger file can change again without getting another ctime
MAX_DEPTH = 6  # of directories below a model's
# Tokenizers, chat templates and sampling defaults change which tokens there are, not the KV of given tokens.
# So config.json and adapter_config.json match, and tokenizer_config.json and generation_config.json do not.
_CONFIGURATION = re.compile(r".*\.index\.json|(?!generation|tokenizer).*config\.json|(quant|params).*\.json")
_WEIGHTS = re.compile(r".*\.(safetensors|bin|pth?|gguf|ckpt|tensors|np[yz])")
_TRAINING_STATE = re.compile(r"(training_args|optimizer|scheduler|scaler|rng_state)(_\d+)?\.(bin|pth?)")
_LOG_OR_DOWNLOAD = re.compile(r".*\.(log|out|err|txt|jsonl|part|tmp|incomplete)(\.\d+)?")
_UNLOADED_DIRECTORY = re.compile(r"checkpoint-\d+|global_step\d+|original|runs|wandb|logs?|kernel_meta.*")
_GGUF_PART = re.compile(r"(.*)-(\d{5})-of-(\d{5})\.gguf")
_AUTO_MAP = re.compile(r'"auto_map"\s*:\s*\{([^}]*)')  # at any depth, such as in vision_config
_IMPORT = re.compile(r"^[ \t]*(?:from +\S+ +)?import +(?:\([^)]*\)|.*)", re.MULTILINE)


def model_files(path: Path) -> dict[str, Path]:
    """Returns the files that an engine may load, by a name that is equal in every copy; none for a missing path."""
    if not path.is_dir():
        return _files_of_single_file_model(path) if path.is_file() else {}
    files = [file for file in _walk_model_directory(path, ()) if not _TRAINING_STATE.fullmatch(file.name)]
    configurations = [file for file in files if _CONFIGURATION.fullmatch(file.name)]
    weights = [file for file in files if _WEIGHTS.fullmatch(file.name)]
    weights += _files_named_by_indexes(configurations)
    if not weights:  # a format that is not known here
        weights = [file for file in files if _is_large(file) and not _LOG_OR_DOWNLOAD.fullmatch(file.name)]
    loaded = (*configurations, *weights, *_model_code_files(configurations, files))
    return {os.path.relpath(file, path): file for file in loaded}


def _files_of_single_file_model(path: Path) -> dict[str, Path]:
    """Returns the file as "."; for GGUF also the parts of its split, and the configuration and projector beside it."""
    files = {".": path}
    if path.suffix != ".gguf":
        return files
    if split := _GGUF_PART.fullmatch(path.name):
        stem, _, count = split.groups()
        for number in range(1, int(count) + 1):
            files[f"part {number}"] = path.with_name(f"{stem}-{number:05}-of-{count}.gguf")
    beside = (*path.parent.glob("config.json"), *path.parent.glob("mmproj*.gguf"))
    return files | {file.name: file for file in beside}


def _walk_model_directory(directory: Path, above: tuple[Path, ...]) -> Iterator[Path]:
    """Yields the files in and below a directory, except hidden ones and directories that no engine loads.

    ``above`` has the real paths that lead to the directory, since links may form a loop.
    """
    real = directory.resolve()
    if real in above or len(above) > MAX_DEPTH:
        return
    for entry in directory.iterdir():
        if entry.name.startswith("."):
            continue
        if not os.path.isdir(entry):  # noqa: PTH112 - never raises
            yield entry
        elif not _UNLOADED_DIRECTORY.fullmatch(entry.name) and os.access(entry, os.R_OK | os.X_OK):
            yield from _walk_model_directory(entry, (*above, real))


def _files_named_by_indexes(configurations: list[Path]) -> list[Path]:
    """Returns the existing files that a ``*.index.json`` names. A download may have an index without its files."""
    named: set[Path] = set()
    for index in configurations:
        if index.name.endswith(".index.json"):
            names = set(map(str, _read_weight_map(index).values()))
            named |= {index.parent / name for name in names}
    return [file for file in named if file.is_file()]


def _model_code_files(configurations: list[Path], files: list[Path]) -> list[Path]:
    """Returns the Python files that an ``auto_map`` names, and the model's files that they import."""
    unused = {file for file in files if file.suffix == ".py"}
    used: list[Path] = []
    references = [text for file in configurations for text in _AUTO_MAP.findall(_read_text_if_regular(file))]
    while references:
        words = set(re.findall(r"\w+(?:-\w+)*", references.pop()))
        for file in list(unused):
            module = file.parent.name if file.stem == "__init__" else file.stem
            if module in words:
                unused.remove(file)
                used.append(file)
                references += _IMPORT.findall(_read_text_if_regular(file))
    return used


def _read_weight_map(index: Path) -> dict[str, object]:
    """Returns the index's ``weight_map``; empty if the file is missing or malformed."""
    try:
        return dict(json.loads(_read_text_if_regular(index))["weight_map"])
    except ValueError, LookupError, TypeError:
        return {}


def _read_text_if_regular(file: Path) -> str:
    """Returns the text, cut at ``MAX_HEADER_BYTES`` characters; "" for anything but a regular file."""
    if not file.is_file():  # a pipe would never open
        return ""
    with file.open(encoding="utf-8", errors="replace") as opened:
        return opened.read(MAX_HEADER_BYTES)


def _is_large(file: Path) -> bool:
    return file.is_file() and file.stat().st_size >= LARGE_BYTES


def fingerprint(file: int, size_bytes: int) -> str:
    """Returns a hash of the start, middle and end of every tensor of a safetensors file, or of 1,024 places in another."""
    os.posix_fadvise(file, 0, 0, os.POSIX_FADV_RANDOM)  # read-ahead would fetch much of the file
    data_at = LENGTH_BYTES + int.from_bytes(os.pread(file, LENGTH_BYTES, 0), "little")
    header_fits = data_at <= min(size_bytes, MAX_HEADER_BYTES)
    header = os.pread(file, data_at, 0) if header_fits else b""
    try:
        tensors = json.loads(header[LENGTH_BYTES:])
        offsets = [tensor["data_offsets"] for name, tensor in tensors.items() if name != "__metadata__"]
        spans = sorted((data_at + begin, end - begin) for begin, end in offsets)
        samples = 3
    except ValueError, LookupError, TypeError, AttributeError:  # it is not a safetensors file
        spans = [(0, size_bytes)]
        samples = 1024
    digest = hashlib.sha256(b"%d " % size_bytes + header)
    for begin, length in spans:
        last_offset = max(0, length - SAMPLE_BYTES)
        steps = min(samples - 1, last_offset // SAMPLE_BYTES + 1)  # a short span is read whole
        for step in range(steps + 1):
            position = begin + last_offset * step // steps
            digest.update(os.pread(file, min(length, SAMPLE_BYTES), position))
    return digest.hexdigest()[:32]


def stamp_and_fingerprint(path: Path, fingerprints_by_stamp: dict[str, str]) -> tuple[str, str]:
    """Returns a file's stamp and its fingerprint, which is computed only if the stamp is unknown.

    The stamp changes with the file, and is "" if the file is too young for that to be certain.
    """
    # Opening makes NFS ask its server for the attributes. Without O_NONBLOCK a pipe would never open.
    with os.fdopen(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
        status = os.fstat(file.fileno())
        stamp = f"{status.st_dev}:{status.st_ino}:{status.st_size}:{status.st_ctime_ns}"
        settled = abs(time.time() - status.st_ctime) >= SETTLED_SECONDS
        digest = fingerprints_by_stamp.get(stamp) or fingerprint(file.fileno(), status.st_size)
    if not settled:
        return "", digest
    return stamp, digest


def describe_file(path: Path, fingerprints_by_stamp: dict[str, str]) -> tuple[str, str, str, int, int]:
    """Returns a file's stamp, fingerprint, real path, size in bytes and time of modification in nanoseconds."""
    # If a link is switched between these steps, the stamp does not fit the real path, and no hash is made of it.
    stamp, digest = stamp_and_fingerprint(path, fingerprints_by_stamp)
    status = path.stat()
    return stamp, digest, str(path.resolve()), status.st_size, status.st_mtime_ns


def main() -> None:
    """Reads the request from stdin, becomes its user, and prints a JSON line for each of the models' files."""
    paths, fingerprints_by_stamp, ids = json.load(sys.stdin)
    # The user changes only after the imports, so that the engine's user needs no access to kvtierd's code.
    if ids:
        uid, gid, *groups = ids
        os.setgroups(groups)
        os.setresgid(gid, gid, gid)
        os.setresuid(uid, uid, uid)  # last, because it gives up the right to change groups
    with ThreadPoolExecutor(16) as readers:  # parallel reads hide the latency of a network file system
        for path in paths:
            files = model_files(Path(path))
            results = readers.map(lambda file: describe_file(file, fingerprints_by_stamp), files.values())
            for name, description in zip(files, results, strict=True):
                print(json.dumps([path, name, *description]), flush=True)


if __name__ == "__main__":
    main()
