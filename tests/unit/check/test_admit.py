"""The parts of ``make admit-memcache`` that need no MemCache."""

import importlib.machinery
import importlib.metadata

import pytest

from tests.check.outcomes import Outcome
from tests.check.report import StageResult
from tests.check.stages import ADMISSION_STAGES
from tests.versions.admit import (
    MODULE_SUFFIX,
    CandidateError,
    copy_candidate,
    rename_candidate,
    render_verdict,
)


def site_packages(directory, names=("memcache_hybrid", "memfabric_hybrid", "torch"), suffix=None):
    for name in names:
        (directory / name).mkdir(parents=True)
        (directory / name / f"_module{suffix or MODULE_SUFFIX}").touch()
        (directory / f"{name}-1.3.1.dist-info").mkdir()
        (directory / f"{name}-1.3.1.dist-info" / "METADATA").write_text(f"Name: {name}\nVersion: 1.3.1\n")
    return directory


def test_an_images_packages_are_copied_and_get_the_admitted_name(tmp_path):
    image = site_packages(tmp_path / "image")
    copy_candidate([str(image)], tmp_path / "copy")

    assert rename_candidate(tmp_path / "copy") == "1.3.1"

    def versions(directory):
        return {each.name: each.version for each in importlib.metadata.distributions(path=[str(directory)])}

    assert versions(tmp_path / "copy") == {"memcache_hybrid": "1.3.0", "memfabric_hybrid": "1.3.0"}
    assert set(versions(image).values()) == {"1.3.1"}


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ({"names": ["memcache_hybrid"]}, "memfabric_hybrid is missing"),
        ({"suffix": ".other.so"}, "another Python"),
    ],
)
def test_a_candidate_that_would_not_be_the_one_that_runs_is_refused(tmp_path, options, cause):
    with pytest.raises(CandidateError, match=cause):
        rename_candidate(site_packages(tmp_path, **options))


@pytest.mark.parametrize(
    ("outcome", "last_line"),
    [
        (Outcome("a", "passed"), "admit MemCache 1.3.1"),
        (Outcome("a", "failed"), "  failed: a"),
        (Outcome("a", "skipped", "no loop device"), "  skipped: no loop device"),
    ],
)
def test_only_a_run_without_failures_and_skips_admits(outcome, last_line):
    result = StageResult(ADMISSION_STAGES[0], outcomes=[Outcome("b", "passed"), outcome])
    assert render_verdict("1.3.1", [result]).splitlines()[-1] == last_line
