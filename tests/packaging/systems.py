"""Guests that have no Python, and what the demo and import must show in a guest."""

import json
import shutil
import tomllib
from pathlib import Path

import pytest

from tests.support.debian import ROOT, CannotHaveError, Debian, debian_image

PACKAGES = "passwd,gcc,libc6-dev,ca-certificates,rpm"  # the demo compiles the emulated driver
RELEASES = {11: "bullseye", 12: "bookworm", 13: "trixie"}


def system(release: int, directory: Path) -> Debian:
    suite = RELEASES[release]
    try:
        debian = Debian.unpack(debian_image(f"no-python-{suite}-1", PACKAGES, suite), directory)
    except CannotHaveError as error:
        pytest.skip(str(error))
    assert not list(debian.path("/usr/bin").glob("python*"))
    return debian


def assert_imports_a_start_script(debian: Debian) -> None:
    shutil.copy(ROOT / "tests/fixtures/inventory/a2-8cards.json", debian.path("/srv/inventory.json"))
    debian.path("/srv/serve.sh").write_text("vllm serve /data/m --port 8113\n")
    settings = debian.shell("kvtierctl import --inventory /srv/inventory.json /srv/serve.sh")
    (engine,) = tomllib.loads(settings)["engine"]
    assert (engine["model"], engine["port"]) == ("/data/m", 8113)


def assert_hits(demo_json: str) -> None:
    demo = json.loads(demo_json)
    assert demo["same_output"], demo
    assert max(each["l3_tokens"] for each in demo["passes"]) > 0, demo
