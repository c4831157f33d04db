"""The table of ``tests.round_steps`` covers the round with tests that CI runs, and the tool judges them strictly."""

import ast

import pytest

from kvtierd.daemon.wiring import Wiring
from tests.check.suites import find_suite
from tests.round_steps.runs import Run, read_outcome, verdict
from tests.round_steps.steps import NO_PLAN, TABLE, TEST_OF_STEP, without_step
from tests.support.mocks import mock_of
from tests.support.releases import CHECKOUT

SUITES_OF_CI = {"unit", "main_path", "slow", "e2e"}
SOURCE = (CHECKOUT / TABLE).read_text()


def markers_in(nodes):
    attributes = [each for node in nodes for each in ast.walk(node) if isinstance(each, ast.Attribute)]
    return [each.attr for each in attributes if ast.unparse(each.value) == "pytest.mark"]


def steps_in(source):
    module = {}
    exec(source, module)
    components = module["list_components"](mock_of(Wiring))
    without_plan = {NO_PLAN + each.name for each in components if each.step_without_plan}
    return without_plan | {each.name for each in components if each.step}


def test_the_table_names_every_step():
    assert steps_in(SOURCE) == TEST_OF_STEP.keys()


def test_the_table_names_only_tests_that_ci_runs():
    files = {test.partition("::")[0] for test in TEST_OF_STEP.values()}
    bodies = {file: ast.parse((CHECKOUT / file).read_text()).body for file in files}
    for test in TEST_OF_STEP.values():
        file, name = test.partition("[")[0].split("::")
        functions = [node for node in bodies[file] if getattr(node, "name", "") == name]
        assert functions, f"{test} does not exist"
        assignments = [node for node in bodies[file] if isinstance(node, ast.Assign)]
        of_file = [node for node in assignments if ast.unparse(node.targets[0]) == "pytestmark"]
        markers = markers_in([*functions[0].decorator_list, *of_file])
        assert find_suite(test, markers) in SUITES_OF_CI, test
        assert {"release", "search", "root", "skip", "skipif", "xfail"}.isdisjoint(markers), test


@pytest.mark.parametrize("step", ["history", "no-plan:history"])
def test_only_the_named_step_is_taken_out(step):
    assert steps_in(without_step(SOURCE, step)) == steps_in(SOURCE) - {step}


@pytest.mark.parametrize(
    ("cases", "is_noticed"),
    [
        ("<testcase><failure/></testcase>", True),
        ("<testcase/>", False),
        ("<testcase><error/></testcase>", False),
        ("<testcase><skipped/></testcase>", False),
        ("", False),
    ],
)
def test_only_a_failure_of_a_test_that_otherwise_passes_counts(tmp_path, cases, is_noticed):
    report = tmp_path / "report.xml"
    report.write_text(f"<testsuite>{cases}</testsuite>")
    mutated = Run(read_outcome(report), "")
    assert (verdict(mutated._replace(outcome="passed"), mutated) == "noticed") == is_noticed
    assert verdict(mutated._replace(outcome="failed"), mutated) != "noticed"
