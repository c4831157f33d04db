"""The table of ``tests.round_steps`` covers the round with tests that CI runs, and the tool judges them strictly."""

import ast

import pytest

from tests.check.suites import find_suite
from tests.round_steps.__main__ import Run, read_outcome, verdict
from tests.round_steps.steps import LOOP, TEST_OF_STEP, find_steps, without_step
from tests.support.releases import CHECKOUT

SUITES_OF_CI = {"unit", "main_path", "slow", "e2e"}
SOURCE = (CHECKOUT / LOOP).read_text()


def markers_in(nodes):
    attributes = [each for node in nodes for each in ast.walk(node) if isinstance(each, ast.Attribute)]
    return [each.attr for each in attributes if ast.unparse(each.value) == "pytest.mark"]


def test_the_table_names_every_step():
    assert find_steps(ast.parse(SOURCE)).keys() == TEST_OF_STEP.keys()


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
        assert {"release", "root", "skip", "skipif", "xfail"}.isdisjoint(markers), test


def test_only_the_named_call_is_taken_out():
    remaining = list(find_steps(ast.parse(without_step(SOURCE, "healer.round:2"))))
    assert remaining == [step for step in find_steps(ast.parse(SOURCE)) if step != "healer.round:2"]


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
    mutated = Run(read_outcome(report)[0], 0.0, "", "")
    assert (verdict(mutated._replace(outcome="passed"), mutated) == "noticed") == is_noticed
    assert verdict(mutated._replace(outcome="failed"), mutated) != "noticed"
