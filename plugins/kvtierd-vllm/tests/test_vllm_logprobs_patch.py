"""Who gets the logprobs patch, and that it cannot prevent a start. tests/engines runs it in the real engines."""

import ast
import subprocess
import sys

import pytest
from kvtierd_vllm.ascend import VllmAscendDriver
from vllm_contexts import TWO_NODES, context, noted

from kvtierd.node.host_setup import sync_files


def launch(args=None, **changes):
    return VllmAscendDriver().launch(context(args={"tensor-parallel-size": 2, **(args or {})}, **changes))


@pytest.mark.parametrize(
    ("changes", "is_patched"),
    [
        *(({"version": version}, True) for version in ("0.13.0", "0.23.0", "0.30.0rc2", None)),
        ({"version": "0.35.0rc1"}, False),
        ({"version": "0.35.0rc1", "args": {"additional-config": {"recompute_scheduler_enable": True}}}, True),
        ({"args": {"l3": "off"}}, False),
        ({"allows_patches": False}, False),
    ],
)
def test_it_goes_to_the_engines_with_the_fault(changes, is_patched):
    made = launch(**changes)
    assert [bool(made.patches), bool(made.files), "PYTHONPATH" in made.env] == [is_patched] * 3


def test_it_changes_neither_the_command_nor_the_keys():
    patched, plain = launch(), launch(allows_patches=False)
    assert (patched.argv, patched.kv_inputs) == (plain.argv, plain.kv_inputs)
    assert (noted(patched), noted(plain)) == ([], ["engine.unpatched"])


def test_the_operators_list_of_plugins_wins():
    made = launch(env={"VLLM_PLUGINS": "ascend"})
    assert (made.env["VLLM_PLUGINS"], noted(made)) == ("ascend", ["engine.unpatched"])
    assert noted(launch(env={"VLLM_PLUGINS": "ascend,kvtierd_logprobs_patch"})) == []


def test_only_a_part_with_a_scheduler_must_load_it():
    follower = TWO_NODES | {"node": "b", "node_index": 1}
    assert launch({"data-parallel-size": 2, "data-parallel-size-local": 1}, **follower).patches
    assert not launch({"tensor-parallel-size": 4, "nnodes": 2}, **follower).patches


@pytest.mark.slow
def test_the_copy_is_found_without_kvtierd_and_survives_an_unknown_vllm(tmp_path):
    made = launch(work_dir=str(tmp_path))
    sync_files(made.files)
    ast.parse(made.files[0].content, feature_version=(3, 10))
    program = (
        "import importlib.metadata as m; (p,) = m.entry_points(group='vllm.general_plugins'); p.load()()"
    )
    env = {"PYTHONPATH": made.env["PYTHONPATH"]}
    done = subprocess.run(
        [sys.executable, "-S", "-c", program], env=env, cwd="/", check=True, capture_output=True
    )
    assert b"patch is not applied" in done.stderr
    assert not (tmp_path / made.patches[0].marker_name).exists()
