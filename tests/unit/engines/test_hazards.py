import pytest

from kvtierd.engines.hazards import describe_running_hazards
from kvtierd.plan.model import Hazard
from tests.support.node_lab import make_node, unit_spec

HAZARD = Hazard(argv_text='"fast":true', harm="it can hang", remedy="remove fast")
SAFE = unit_spec("engine-a", hazards=(HAZARD,)).model_copy(update={"argv": ("engine", '{"fast":false}')})
RISKY = SAFE.model_copy(update={"argv": ("engine", '{"fast":true}')})
OF_AN_EARLIER_RELEASE = RISKY.model_copy(update={"hazards": ()})


@pytest.mark.parametrize(
    ("planned", "running", "notes"),
    [
        (SAFE, SAFE, []),
        (RISKY, RISKY, ["engine-a: it can hang; remove fast, and run kvtierctl apply"]),
        (
            SAFE,
            OF_AN_EARLIER_RELEASE,
            ["engine-a: it can hang; kvtierctl restart engine-a starts it without that option"],
        ),
    ],
)
def test_the_running_command_line_counts(tmp_path, planned, running, notes):
    node = make_node(tmp_path, planned)
    node.supervisor.running_spec = lambda _planned: running
    assert describe_running_hazards(node) == notes

    node.supervisor.show(planned.id, "stopped", pid=None)
    assert describe_running_hazards(node) == []
