"""The workflows have no logic of their own, and the issue form agrees with the README. See also make lint-workflows."""

import re
from pathlib import Path

import yaml

ROOT = Path(__file__).parents[3]


def test_the_workflows_only_call_what_runs_in_any_checkout():
    workflows = [yaml.safe_load(file.read_text()) for file in (ROOT / ".github/workflows").iterdir()]
    jobs = [job for workflow in workflows for job in workflow["jobs"].values()]
    commands = {step["run"] for job in jobs for step in job.get("steps", ()) if "run" in step}
    preparations = {command for command in commands if command.startswith(("apt-get ", "git config "))}
    assert commands - preparations == {
        ".ci/run",
        ".ci/set-up check",
        "make test",
        "make check",
        "make release",
    }


def test_a_release_is_built_only_after_ci_has_passed():
    release = yaml.safe_load((ROOT / ".github/workflows/release.yml").read_text())
    needed = release["jobs"][release["jobs"]["build"]["needs"]]
    called = yaml.safe_load((ROOT / needed["uses"]).read_text())
    assert "workflow_call" in called[True]
    assert {"run": ".ci/run"} in called["jobs"]["checks"]["steps"]


def test_make_check_runs_on_a_schedule():
    workflow = yaml.safe_load((ROOT / ".github/workflows/check.yml").read_text())
    assert workflow[True]["schedule"]  # YAML reads the key "on" as true
    assert {"run": "make check"} in workflow["jobs"]["check"]["steps"]


def test_the_issue_form_has_a_field_for_each_command_that_the_readme_asks_for():
    form = yaml.safe_load((ROOT / ".github/ISSUE_TEMPLATE/hardware.yml").read_text())
    fields = [field["attributes"] for field in form["body"]]
    readme = (ROOT / "README.md").read_text()
    (block,) = re.findall(r"(?s)# Send a report from hardware\n.*?```console\n(.*?)```", readme)
    assert [f"# {field['label']}" for field in fields if "render" in field] == block.splitlines()
