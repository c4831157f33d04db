"""The conformance suite as pytest tests. ``pytest --kvtierd-plugin NAME`` collects it; see docs/plugins.md."""

import traceback

import pytest

from kvtierd.testing.checks import CHECKS, ConformanceRule, NonconformityError, Subject
from kvtierd.testing.loading import PluginOptions, load_subject, plugin_options


@pytest.fixture(scope="module")
def kvtierd_chosen(pytestconfig: pytest.Config) -> PluginOptions:
    """Returns the plugin options of this pytest run. Fails the test without ``--kvtierd-plugin``."""
    chosen = plugin_options(pytestconfig)
    if chosen is None:
        pytest.fail("name the driver to check: --kvtierd-plugin NAME", pytrace=False)
    return chosen


@pytest.fixture(scope="module")
def kvtierd_subject(kvtierd_chosen: PluginOptions) -> Subject:
    """Loads the driver with its recorded metrics and output. Skips the test if that fails."""
    subject, problem = load_subject(kvtierd_chosen)
    if subject is None:
        pytest.skip(f"there is no driver to check: {problem}")
    return subject


def test_plugin_loads(kvtierd_chosen: PluginOptions) -> None:
    """kvtierd finds the plugin and takes its driver."""
    _, problem = load_subject(kvtierd_chosen)
    if problem:
        pytest.fail(problem, pytrace=False)


@pytest.mark.parametrize("check", CHECKS, ids=lambda check: check.name)
def test_driver(check: ConformanceRule, kvtierd_subject: Subject) -> None:
    """Fails if the driver breaks this rule of the plugin API, and shows the rule's text."""
    try:
        check.run(kvtierd_subject)
    except NonconformityError as error:
        cause = "".join(traceback.format_exception(error.__cause__)) if error.__cause__ else ""
        pytest.fail(f"{check.name}: {error}\nthe rule: {check.run.__doc__}\n{cause}", pytrace=False)
