"""A given mmc-meta.conf becomes settings, as that of a running MetaService does."""

from pathlib import Path

import pytest

from kvtierd.base.accounts import find_account
from kvtierd.errors import KvtierError
from kvtierd.tools.importing import given_meta_conf
from kvtierd.tools.importing.rights import has_private_source
from kvtierd.tools.importing.scripts import find_engines_in_files
from tests.support.imports import as_saved_on_windows, run_import, write_file

CONF = "ock.mmc.evict_threshold_high = 88\nock.mmc.evict_threshold_low=61\n"
SERVE = "vllm serve /m"


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def find(files, arguments=()):
    for name, text in files.items():
        Path(name).write_text(text)
    return find_engines_in_files(
        [Path(name) for name in files], lambda argv: argv[:1] == ("vllm",), arguments
    )


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("mmc-meta.conf", CONF),
        ("mmc-meta.conf", as_saved_on_windows(CONF)),
        ("local copy (2).txt", "\n# 淘汰\n  " + CONF.replace("88", "88  # was 90").rstrip()),
    ],
)
def test_its_thresholds_are_taken_over(tmp_path, name, text):
    output = run_import(write_file(tmp_path / name, text), write_file(tmp_path / "serve.sh", SERVE))
    pool = output.settings["pool"]
    assert (pool["evict_high"], pool["evict_low"]) == (88, 61)
    assert "nothing is taken" not in output.notes


def test_two_of_them_are_named():
    with pytest.raises(KvtierError, match="only one MetaService") as error:
        find({"serve.sh": SERVE, "old.conf": CONF, "new.conf": CONF.replace("88", "89")})
    assert "old.conf and new.conf" in error.value.why


def test_a_clients_file_and_a_script_that_writes_one_are_none():
    files = {
        "serve.sh": f"cat > mmc-meta.conf <<E\n{CONF}E\n{SERVE}",
        "meta.conf": "ock.mmc.local_service.protocol = host_tcp\n",
    }
    assert find(files)[0].given_meta_conf == ""


def test_it_takes_no_arguments():
    with pytest.raises(KvtierError) as error:
        find({"meta.conf": CONF, "serve.sh": SERVE}, [["1"]])
    assert error.value.stable_code == "import.arguments"


def test_a_private_one_makes_the_settings_private(monkeypatch):
    monkeypatch.setattr(
        "kvtierd.tools.importing.rights.is_world_readable", lambda path: path.name == "serve.sh"
    )
    assert not has_private_source(find({"serve.sh": SERVE})[0])
    assert has_private_source(find({"serve.sh": SERVE, "meta.conf": CONF})[0])


def test_another_users_file_counts_only_for_that_users_engines(monkeypatch):
    monkeypatch.setattr(given_meta_conf, "find_other_owner", lambda _path: find_account("nobody"))
    (own,) = find({"serve.sh": f"runuser -u nobody -- {SERVE}", "meta.conf": CONF})
    assert own.given_meta_conf == CONF
    (roots,) = find({"serve.sh": SERVE, "meta.conf": CONF})
    assert roots.given_meta_conf == ""
    assert "meta.conf is not taken over: user nobody can change it" in roots.remarks[-1]
