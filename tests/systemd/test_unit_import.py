"""import reads a unit as the real systemd runs it. A stand-in for vllm records what it gets."""

import json
import random

import pytest

from kvtierd.errors import KvtierError
from kvtierd.tools.importing.scripts import find_engines_in_files
from tests.support.guest import CannotBootError, booted

pytestmark = [pytest.mark.release, pytest.mark.root]
STAND_IN = """#!/bin/sh
printf '%s\\0' "$(id -un)" "$PWD" "$@" > /mnt/out/$2.words
cat /proc/$$/environ > /mnt/out/$2.env
"""
WORDS = [
    "a", "名", " ", " ", "\t", '"b c"', "'d \"e\"'", '""', r"\"", r"\\", r"\s", r"\n", r"\x41", r"\101", r"\u00e9",
    r"\xc3\xa9", r"'\t\''", r"\d", r"\ ", r" \; ", ' ";" ', " $T_A ", ' "$T_B" ', " $T_FILE ", "${T_A}", "'${T_FILE}'",
    "$$", "$${T_A}", "x$y ", "%i", "%I", "%n", "%N", "%p", "%P", "%j", "%f", "%S", "%%", "9% ", "%/", " \\\n  ",
    "\\\n# comment\n", "'f \\\n; comment \\\n  g'", '{"h":1}', " $MORE_ARGS ",
]  # fmt: skip
VALUES = ["a", '"b c"', "' '", r"\"q\sr\"", r"\\x", "%i", "$T_A", "=", "#", "\"'s t' u\"", '{"v":2}', "%%"]
FILE_VALUES = [
    "a",
    " ",
    "'b  c'",
    r'"d\"\"\$\e"',
    r"\ ",
    r"\\x",
    "\\\n",
    '"f\\\ng"',
    "%i",
    "$T_A",
    "x#",
    '{"w":3}',
]
PLACES = ["t-{0}@x-y.service.d", "t-{0}@.service.d"]


def write_unit(directory, seed):
    rng = random.Random(seed)

    def some(pieces, count):
        return "".join(rng.choices(pieces, k=count))

    prefix = rng.choice(["", "", "", "-", "@", ":", "+", "!", "!!", "-@"])
    program = f"{prefix}/mnt/vllm{' shown' * ('@' in prefix)}"
    start = f"ExecStart={program} serve {seed} {some(WORDS, 10)} end"
    others = [
        f"Environment=T_A={some(VALUES, 3)} T_B={some(VALUES, 2)} T_FILE=hidden T_GONE=1",
        f" EnvironmentFile = -/mnt/units/{seed}.env ",
        rng.choice(["User=nobody", "User=nobody\nUser=", "# User=nobody \\"]),
        rng.choice(["WorkingDirectory=/usr/", "WorkingDirectory=-%E", ""]),
        rng.choice(["UnsetEnvironment=T_GONE", "UnsetEnvironment=T_GONE=2"]),
    ]
    rng.shuffle(others)
    lines = [
        "[Service]",
        "Type=oneshot",
        "Environment=T_RESET=1",
        "Environment=",
        "ExecStart=/bin/false",
        *others,
    ]
    (directory / f"t-{seed}@.service").write_text("\n".join(lines) + "\n", newline=rng.choice(["\n", "\r\n"]))
    (directory / f"{seed}.env").write_text(f"; comment\n T_FILE = {some(FILE_VALUES, 4)}\n\nT_LAST='a\nb'")
    for number, place in enumerate(PLACES):
        drop_ins = directory / place.format(seed)
        drop_ins.mkdir()
        text = f"[Service]\nEnvironment=T_PLACE={number} T_{number}=1\nExecStart=\n{start}\n"
        (drop_ins / rng.choice(["10.conf", "20.conf", "9.conf"])).write_text(text)


def imported(*files):
    (engine,) = find_engines_in_files(files, lambda argv: argv[:2] == ("/mnt/vllm", "serve"))
    return [engine.user or "root", engine.directory, *engine.argv[1:]], dict(engine.env)


def recorded(directory, seed):
    words = (directory / f"{seed}.words").read_text().split("\0")[:-1]
    variables = (directory / f"{seed}.env").read_text().split("\0")
    return words, dict(each.split("=", 1) for each in variables if each.startswith("T_"))


@pytest.fixture
def guest():
    try:
        with booted("import") as made:
            yield made
    except CannotBootError as error:
        pytest.skip(str(error))


def test_import_gives_what_systemd_runs(guest, tmp_path):
    units = guest.shared / "units"
    for place in ("t-.service.d", "t-@.service.d"):
        (units / place).mkdir(parents=True)
        (units / place / "20.conf").write_text(f"[Service]\nEnvironment=T_PLACE={place} T_PREFIX={place}\n")
    (guest.shared / "vllm").write_text(STAND_IN)
    expected = {}
    refused = {}
    for seed in range(150):
        write_unit(units, seed)
        try:
            expected[seed] = imported(units / f"t-{seed}@x-y.service", units / f"{seed}.env")
        except KvtierError as error:
            refused[seed] = error.why
    assert len(refused) < 30, json.dumps(refused, indent=1)

    guest.run("chmod", "755", "/mnt", "/mnt/vllm")
    guest.run("install", "-d", "-m", "777", "/mnt/out")
    guest.run("cp", "-rT", "/mnt/units", "/etc/systemd/system")
    guest.run("systemctl", "daemon-reload")
    guest.run("systemctl", "start", *(f"t-{seed}@x-y.service" for seed in expected))
    for seed, answer in expected.items():
        assert answer == recorded(guest.shared / "out", seed), seed
    for seed in list(expected)[:10]:
        listing = tmp_path / f"t-{seed}@x-y.service"
        listing.write_text(guest.run("systemctl", "cat", listing.name).stdout)
        assert imported(listing, units / f"{seed}.env") == expected[seed]
