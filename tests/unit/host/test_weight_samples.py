"""The reader of weights has the rights of the engine's user, no more and no fewer."""

import json
import os
import subprocess
import sys

import pytest

from kvtierd.host import weight_samples

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root: CAP_SETUID, CAP_SETGID and CAP_CHOWN")

USER = 54321
USERS_GROUP = 54322
DAEMONS_GROUP = 54323


def read_weights_of(group, directory):
    weights = directory / "model.bin"
    weights.write_bytes(b"weights")
    os.chown(weights, 0, group)
    weights.chmod(0o640)
    directory.chmod(0o755)
    return subprocess.run(
        [sys.executable, "-I", "-S", weight_samples.__file__],
        input=json.dumps([["."], {}, [USER, USER, USERS_GROUP]]),
        cwd=directory,  # the user may not enter its parents
        extra_groups=[DAEMONS_GROUP],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


def test_the_reader_has_the_users_groups(tmp_path):
    result = read_weights_of(USERS_GROUP, tmp_path)
    assert result.returncode == 0, result.stderr
    assert json.loads(result.stdout)[:2] == [".", "model.bin"]


@pytest.mark.parametrize("group", [0, DAEMONS_GROUP])
def test_the_reader_loses_the_daemons_groups(tmp_path, group):
    result = read_weights_of(group, tmp_path)
    assert "Permission denied: 'model.bin'" in result.stderr
    assert result.stdout == ""
