"""Runs conf_oracle.py and compares its verdicts with the checker's."""

import json
import re
import select
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from kvtierd.emulator.build import EmulatedDriver
from kvtierd.emulator.memory import cleanup
from kvtierd.mmc_conf.files import check_content
from kvtierd.mmc_conf.problems import ConfProblem, PathInfo
from tests.e2e.conf_cases import FINE, HARM, MISREAD, REFUSED, Case, text
from tests.support.interpreters import MEMCACHE_PYTHON

VERSION = "1.3.0"
ANSWER_SECONDS = 60.0
RECORDS = Path(__file__).parents[1] / "fixtures" / "mmc_conf" / f"verdicts-{VERSION}.jsonl"

# Where MemCache starts with a generated file and the checker reports an error: a pattern for "KIND CODE KEY", and why.
STRICTER = {
    r" (no-equals|lookalike-key) ": "the line is dropped and the default applies",
    r" (quoted-value|inline-comment|odd-character) ": "the characters become part of a text or path",
    r" url-scheme .*meta_service_url": "only tcp:// is documented, and config_store_url refuses the other forms",
    r" url-trailing ": "MemCache stops reading after the port; other readers of the file do not",
    r" (url-scheme|empty-value) .*hcom_url": "host_shm, the emulation's protocol, does not use this address",
    r" bad-endpoint ": "ZeroMQ cannot bind it, so no events are published",
    r"^sglang-\w+ (bad-choice|out-of-range|empty-value|value-too-long) ": "a conf file with this value is refused",
    r"^sglang-\w+ wrong-type \w*(enable|enable_curve|as_int|aggregate_io)$": "any number but 0 is taken as true",
}


class Oracle:
    """The real MemCache in a process of its own, asked over pipes with a deadline."""

    def __init__(self, driver: EmulatedDriver, root: Path) -> None:
        self.root = root
        self.directory = root / "conf"
        self.logs = root / "log"
        self.link = root / "link"
        self.directory.mkdir(parents=True)
        self.logs.mkdir()
        self.link.symlink_to(self.logs)
        self.errors = (root / "stderr").open("wb")
        argv = [sys.executable, "-m", "kvtierd.emulator.launch", "--root", str(root / "emulation"), "--"]
        argv += [MEMCACHE_PYTHON, str(Path(__file__).with_name("conf_oracle.py")), str(self.directory)]
        self.process = subprocess.Popen(
            argv,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self.errors,
            env=driver.env(),
        )

    def place(self, data: bytes) -> bytes:
        """The file with the placeholders for paths filled in."""
        return data.replace(b"LOGDIR", bytes(self.logs)).replace(b"LOGLINK", bytes(self.link))

    def ask(self, kind: str, data: bytes, *, link: bool = False, join: bool = False) -> dict[str, Any]:
        """What the real one makes of the file. ``join``: a client must join a MetaService with it."""
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        request = {"kind": kind, "data": data.decode("latin-1"), "link": link}
        if join and not kind.endswith("meta"):
            request["service"] = self.place(text().encode()).decode()
        self.process.stdin.write(json.dumps(request).encode() + b"\n")
        self.process.stdin.flush()
        ready, _, _ = select.select([self.process.stdout], [], [], ANSWER_SECONDS)
        assert ready, f"no answer in {ANSWER_SECONDS} s; stderr: {(self.root / 'stderr').read_text()[-500:]}"
        line = self.process.stdout.readline()
        assert line, f"the oracle ended; stderr: {(self.root / 'stderr').read_text()[-500:]}"
        answer: dict[str, Any] = json.loads(line)
        if answer["outcome"] == "no network":
            pytest.skip("needs the right to create a network namespace")
        return answer

    def close(self) -> None:
        """Ends the process and removes its shared memory."""
        assert self.process.stdin is not None
        self.process.stdin.close()
        try:
            self.process.wait(10)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()
        self.errors.close()
        cleanup(self.root / "emulation")


@pytest.fixture(scope="module")
def oracle(driver: EmulatedDriver, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Oracle]:
    running = Oracle(driver, tmp_path_factory.mktemp("oracle"))
    yield running
    running.close()


def judge(kind: str, data: bytes) -> list[ConfProblem]:
    """The checker's errors for a file with placeholders."""
    data = data.replace(b"LOGDIR", b"/log").replace(b"LOGLINK", b"/link")
    paths = {"/log": PathInfo(True), "/link": PathInfo(True, "/log")}
    found = check_content(
        data, "file", kind, VERSION, path_info=lambda path: paths.get(path, PathInfo(False))
    )
    return [problem for problem in found if problem.severity == "error"]


def corrected(case: Case) -> Case | None:
    """The case with the lines that the hints show, if they show one for every error."""
    errors, lines = judge(case.kind, case.data), case.data.split(b"\n")
    if not errors or any(problem.replacement is None for problem in errors):
        return None
    for problem in errors:
        lines[problem.line - 1] = problem.replacement.replace("/log", "LOGDIR").encode()
    return Case(
        f"{case.name}, corrected", b"\n".join(lines), kind=case.kind, join=case.join, log_level=case.log_level
    )


def real_outcome(case: Case, oracle: Oracle) -> str:
    """Refused, misread or as meant."""
    answer = oracle.ask(case.kind, oracle.place(case.data), join=case.join)
    print(case.name, answer)
    if answer["outcome"] == "refused":
        return REFUSED
    if case.kind in {"local", "sglang-storage"}:
        return FINE if case.dram is None or answer["dram"] == case.dram else MISREAD
    hosts = {"127.0.0.1"} | {case.host}
    meant = {f"{host}:{port}" for host in hosts | {"0.0.0.0"} for port in case.ports}
    ports = {int(address.rpartition(":")[2]) for address in answer["listening"]}
    as_meant = ports == set(case.ports) and set(answer["listening"]) <= meant
    as_meant &= answer["log_path"] == (case.log_path or str(oracle.logs))
    as_meant &= case.log_level is None or answer["log_level"] == case.log_level
    return FINE if as_meant else MISREAD


def assert_as_listed(case: Case, outcome: str) -> None:
    errors = {problem.code for problem in judge(case.kind, case.data)}
    assert errors == case.codes, case
    assert outcome in ({REFUSED, MISREAD} if case.real == HARM else {case.real}), case
    assert bool(errors) == (outcome != FINE or bool(case.stricter)), case


def differences(kind: str, data: bytes, outcome: str) -> list[str]:
    """Where checker and MemCache disagree on a generated file without a listed reason."""
    errors = [f"{kind} {problem.code} {problem.key}" for problem in judge(kind, data)]
    if outcome != FINE:
        return [] if errors else [f"{outcome}, but the checker passes {data!r}"]
    return [
        f"{error}, but MemCache takes {data!r}"
        for error in errors
        if not re.search("|".join(STRICTER), error)
    ]
