"""Every test belongs to a stage whose commands reach it."""

import functools
import re
from pathlib import Path

import pytest

from tests.check.requirements import PACKAGE_OF_PROGRAM, ROOT
from tests.check.stages import STAGES, Level, find_stage
from tests.check.suites import find_suite

# tests/systemd/test_systemd.py runs these inside its guest.
GUEST_TESTS = "tests/systemd/guest/"


@functools.cache
def pytest_commands(stage):
    """The stage's own commands, and those of its targets in the Makefile."""
    commands = list(stage.commands)
    makefile = (ROOT / "Makefile").read_text()
    for target in re.findall(r"^make (test\S*)$", "\n".join(stage.commands), re.MULTILINE):
        commands += re.search(rf"^{target}:.*\n((?:\t.*\n)*)", makefile, re.MULTILINE)[1].splitlines()
    return [command.partition("pytest ")[2] for command in commands if "pytest " in command]


def is_collected(file, command, testpaths):
    ignored = tuple(re.findall(r"--ignore (\S+)", command))
    named = re.findall(r"(?<!--ignore )\b(?:tests|plugins)/\S+", command) or testpaths
    is_named = any(parent.match(path) for path in named for parent in (Path(file), *Path(file).parents))
    return is_named and not file.startswith(ignored)


@pytest.mark.slow
def test_every_test_file_is_collected_by_the_stages_of_its_tests(pytestconfig):
    testpaths = pytestconfig.getini("testpaths")
    lost = []
    for path in [*ROOT.glob("tests/**/test_*.py"), *ROOT.glob("plugins/*/tests/test_*.py")]:
        file = str(path.relative_to(ROOT))
        if file.startswith(GUEST_TESTS):
            continue
        if "pytestmark = [pytest.mark.search" in path.read_text():  # test_search.py sees to these
            continue
        markers = set(re.findall(r"pytest\.mark\.(\w+)", path.read_text()))
        for suite in {find_suite(file, []), *(find_suite(file, [marker]) for marker in markers)}:
            stage = find_stage(suite, marked_release=False)
            stages = {stage, find_stage(suite, marked_release="release" in markers) or stage}
            for each in stages:
                commands = pytest_commands(each) if each else []
                if not any(is_collected(file, command, testpaths) for command in commands):
                    lost.append((file, suite, each and each.name))
    assert lost == []


@pytest.mark.parametrize(
    ("file", "markers", "stage"),
    [
        ("tests/unit/test_x.py", [], "test"),
        ("tests/unit/test_x.py", ["slow"], "slow"),
        ("tests/sim/test_x.py", [], "simulations"),
        ("tests/gateway/test_x.py", [], "cluster"),
        ("tests/gateway/test_x.py", ["e2e"], "node"),
        ("tests/gateway/test_x.py", ["release"], "gateway-release"),
        ("tests/ssd/test_x.py", [], "memcache"),
        ("tests/unit/test_x.py", ["release"], None),
        ("tests/new/test_x.py", [], None),
    ],
)
def test_path_and_markers_choose_the_stage(file, markers, stage):
    chosen = find_stage(find_suite(file, markers), marked_release="release" in markers)
    assert (chosen and chosen.name) == stage


def test_every_pytest_of_a_target_gets_the_runners_arguments():
    for stage in STAGES:
        through_make = [each for each in pytest_commands(stage) if f"pytest {each}" not in stage.commands]
        assert all(command.endswith("$(PYTEST_ARGS)") for command in through_make), stage.name


def test_every_required_program_has_a_package():
    programs = {each for stage in STAGES for each in stage.requirements if isinstance(each, str)}
    assert programs == PACKAGE_OF_PROGRAM.keys()


def test_the_readme_of_the_tests_names_every_stage():
    readme = (ROOT / "tests/README.md").read_text()
    assert [stage.name for stage in STAGES if f"`{stage.name}`" not in readme] == []


def test_the_levels_follow_each_other():
    assert [stage.level for stage in STAGES] == sorted(stage.level for stage in STAGES)
    assert {stage.level for stage in STAGES} == set(Level)


def test_a_stage_runs_beside_one_of_its_own_level_that_runs_beside_none():
    by_name = {stage.name: stage for stage in STAGES}
    for stage in STAGES:
        if stage.runs_beside:
            other = by_name[stage.runs_beside]
            assert (other.level, other.runs_beside) == (stage.level, ""), stage.name
