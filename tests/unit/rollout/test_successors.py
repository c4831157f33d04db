"""Which removed engines wait for their turn under their old name."""

import pytest

from kvtierd.rollout.revision import Revision
from kvtierd.rollout.successors import pair_renamed
from tests.support.node_lab import unit_spec


def engine(name, port, devices=(), role="both", model="m", path="/m"):
    spec = unit_spec(f"engine-{name}").model_copy(update={"id": name, "ports": (port,), "devices": devices})
    return Revision(spec=spec, model=model, role=role, values={".engine.model": path})


CASES = {
    "by port, not by order": (
        [engine("canary", 1), engine("prod", 0)], [engine("a", 0), engine("b", 1)], {"prod": "a", "canary": "b"},
    ),
    "to a new port": ([engine("old", 0, (0,))], [engine("new", 1, (0,))], {"old": "new"}),
    "two on one card": (
        [engine("x", 0, (0,)), engine("y", 1, (0,))], [engine("a", 0, (0,)), engine("b", 1, (0,))], {"x": "a", "y": "b"},
    ),
    "split": ([engine("old", 0, (0, 1))], [engine("a", 0, (0,)), engine("b", 1, (1,))], {}),
    "another model": ([engine("old", 0)], [engine("new", 0, model="n")], {}),
    "other weights": ([engine("old", 0)], [engine("new", 0, path="/n")], {"old": "new"}),
    "prefill": ([engine("old", 0, role="prefill")], [engine("new", 0, role="prefill")], {"old": "new"}),
    "prefill with other weights": ([engine("old", 0, role="prefill")], [engine("new", 0, role="prefill", path="/n")], {}),
}  # fmt: skip


@pytest.mark.parametrize(("removed", "new", "expected"), CASES.values(), ids=CASES)
def test_pairs(removed, new, expected):
    assert pair_renamed({old.spec.id: old for old in removed}, new) == expected
