"""The shipped drop-in keeps turning everything off when rules and restarts are added."""

import ast
import shutil
from pathlib import Path

import pytest
from kvpack.manual import installed_files

from kvtierd.policy.decider import Decider
from kvtierd.policy.finding import Finding, FindingState, Rule
from kvtierd.policy.proposals import POOL, Proposal, Purge
from kvtierd.policy.rules.registry import RULES
from kvtierd.settings import load_settings
from kvtierd.settings.policy import PolicySettings
from tests.support.scenes import NOW, play, pool, snapshot

DROP_IN = Path("examples/drop-ins/zz-plain.toml")
# The modules that restart a running unit by themselves and outside the budgets, with the manual's words for that.
NAMED_RESTARTS = {
    "engines/identity.py": "differ from its partners'",
    "engines/load_check.py": "changed while it loaded",
    "engines/pool_wait.py": "an engine's parts together",
    "engines/multi_host.py": "an engine's parts together",
    "pool/clients/watch.py": "a pool holder that has lost the pool",
}


@pytest.fixture
def settings(tmp_path):
    (tmp_path / "conf.d").mkdir()
    shutil.copy(DROP_IN, tmp_path / "conf.d")
    (tmp_path / "kvtierd.toml").write_text('[[engine]]\nname = "a"\nplugin = "refengine"\n')
    return load_settings(tmp_path / "kvtierd.toml", {})


def test_the_package_has_it_where_the_manual_says():
    assert installed_files(Path.cwd())[DROP_IN] == DROP_IN.read_text()
    assert f"/usr/share/doc/kvtierd/{DROP_IN}" in Path("docs/troubleshooting.md").read_text()


def test_it_suits_a_node_without_a_pool(settings):
    assert not settings.has_pool


@pytest.mark.parametrize("name", [*RULES, "added-later"])
def test_no_rule_acts(name, settings, monkeypatch):
    proposal = Proposal(rule=name, target=POOL, action=Purge(), reason="always")
    finding = Finding(name, POOL, FindingState.HOLDS, "always", proposal=proposal)
    monkeypatch.setattr("kvtierd.policy.decider.RULES", {name: Rule(lambda *_: [finding])})

    def acts(policy):
        return any(not fired.dry_run for _, fired in play(Decider(policy), snapshot(pool=pool()), 10))

    assert acts(PolicySettings())
    assert not acts(settings.policy)
    assert Decider(settings.policy).limits.why_over_budget(proposal, NOW)


@pytest.mark.slow
def test_the_manual_names_each_automatic_restart_that_no_budget_holds_back():
    modules = set()
    for file in Path("kvtierd").rglob("*.py"):
        text = file.read_text()
        for call in ast.walk(ast.parse(text if "Restart(" in text else "")):
            if isinstance(call, ast.Call) and ast.unparse(call.func) == "Restart" and call.args:
                is_own_decision = ast.unparse(call.args[1]) in {"'recovery'", "'watchdog'"}
                if is_own_decision and "budgeted=True" not in ast.unparse(call):
                    modules.add(str(file.relative_to("kvtierd")))
    assert modules == NAMED_RESTARTS.keys()
    page = " ".join(Path("docs/design/plain-set-up.md").read_text().split())
    assert [words for words in NAMED_RESTARTS.values() if words not in page] == []
