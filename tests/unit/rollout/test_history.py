"""What a renamed engine falls back on."""

import pytest

from kvtierd.rollout.records import UnitRolloutRecord
from kvtierd.rollout.revision import Revision
from tests.support.node_lab import unit_spec

FAILED = "kvtier-engine-failed"
OTHER = "kvtier-engine-other"


@pytest.mark.parametrize(
    ("other_values", "fallback_unit"),
    [
        pytest.param({}, OTHER, id="only the name"),
        pytest.param({".engine.port": "8001", ".engine.devices": "[1]"}, OTHER, id="port and cards"),
        pytest.param({".engine.env.X": "untried"}, FAILED, id="a value that other engines share"),
    ],
)
def test_a_renamed_engine_falls_back_on_its_first_start_unless_that_tried_a_change(
    other_values, fallback_unit
):
    old_values = {
        ".engine.name": "old",
        ".engine.port": "8000",
        ".engine.devices": "[0]",
        ".engine.env.X": "0",
    }
    new_values = old_values | {".engine.name": "new"} | other_values
    engine = UnitRolloutRecord(
        good=Revision(spec=unit_spec(FAILED), values=old_values),
        starting=Revision(spec=unit_spec(OTHER), values=new_values),
    )

    assert engine.fallback_for(OTHER).spec.id == fallback_unit
