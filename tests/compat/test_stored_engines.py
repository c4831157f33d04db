"""The migrations of engine-parts.json and identities.json.

0.1.0 and 0.2.0 stored neither file. No sample of 0.3.0 has them, so its shapes are written out here.
"""

import json
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvtierd.base.state_formats import ENGINE_PARTS, IDENTITIES
from kvtierd.engines.multi_host import _read_pairings
from kvtierd.engines.part_runs import Pairing
from kvtierd.node.stores.identities import IdentityStore, WeightsIdentity

STORED = Path(__file__).parent / "stored"
UNIT = "kvtier-engine-ref"


def identity_in(directory, digest):
    return IdentityStore(directory, pytest.fail).identity_at_start(SimpleNamespace(id=UNIT, digest=digest))


@pytest.mark.parametrize(
    ("sample", "instance", "partner"),
    [
        ("db51fff", "866a3f73396e260c", "ce812a172dce5bac"),
        ("3d34c8b", "2e443a9c82a707fd", "e66d1a7602faf3be"),
    ],
)
def test_parts_stay_paired(sample, instance, partner):
    content = ENGINE_PARTS.decode((STORED / sample / "parts/engine-parts.json").read_bytes())
    hashes = {"options": "6015f05abe4cc9e9a1e1f1bc", "weights": "0e6624fde220014f1098aa64"}
    assert _read_pairings(content) == {UNIT: Pairing(instance, {"b": partner}, has_served=True, **hashes)}


@pytest.mark.parametrize("added_later", [{}, {"has_served": False, "weights": "w"}], ids=["0.3.0", "0.6.0"])
def test_only_missing_fields_of_a_part_are_filled_in(added_later):
    fields = {"instance": "i", "partners": {"b": "j"}, "options": "o", "order": "stop", "order_number": 7}
    content = ENGINE_PARTS.decode(json.dumps({"version": 1, "parts": {UNIT: fields | added_later}}).encode())
    assert _read_pairings(content) == {UNIT: Pairing(**fields | (added_later or {"has_served": True}))}


@pytest.mark.parametrize(
    ("sample", "digest", "samples", "in_keys"),
    [
        ("db51fff/parts", "bb422320b6d500f3", "18aac6bb6c52c34f99f666e5", "7346ded9e70aa9e6c4ce6f86"),
        ("3d34c8b/parts", "a4466acacc52621c", "18aac6bb6c52c34f99f666e5", "7346ded9e70aa9e6c4ce6f86"),
        ("19439cf/gateway/state", "7d11f9891ab36883", "f06533f02e38579a2833d543", "5cce82c4c4f146f800ce4194"),
    ],
)
def test_an_engine_keeps_its_identity(tmp_path, sample, digest, samples, in_keys):
    shutil.copy(STORED / sample / IDENTITIES.name, tmp_path)
    expected = WeightsIdentity(weights_v2=samples, shared_v2=samples, version=2, in_keys=in_keys)
    assert identity_in(tmp_path, digest) == expected


def test_an_identity_of_0_3_gets_its_version(tmp_path):
    identity = {"weights": "w", "problem": "", "by_name": True, "shared": "s", "in_keys": "k"}
    content = {"version": 1, "started": {UNIT: ["d", identity]}, "files": {"stamp": "fingerprint"}}
    (tmp_path / IDENTITIES.name).write_text(json.dumps(content))
    assert identity_in(tmp_path, "d") == WeightsIdentity(version=1, in_keys="k")


def test_todays_identities_stay_as_they_are_when_written_back_as_version_1(tmp_path):
    identity = WeightsIdentity(weights_v3="w", covered_v3=("w",), version=3, in_keys="k")
    IdentityStore(tmp_path, pytest.fail).record(SimpleNamespace(id=UNIT, digest="d"), identity)
    written = json.loads((tmp_path / IDENTITIES.name).read_text())
    assert written.pop("version") == 2
    assert IDENTITIES.decode(json.dumps(written | {"version": 1}).encode()) == written
