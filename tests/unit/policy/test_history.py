"""The history of actions survives a restart of the daemon and a reboot."""

import json

from kvtierd.policy.action_history import ActionHistory, GrowthTrial, L3Detachment
from tests.support.scenes import policy


def filled():
    return ActionHistory(
        {"e": L3Detachment(10.0, 2)}, GrowthTrial(20.0, 0.5, 900.0), 1, 30.0, 95, 40.0, {"b": 50.0}
    )


def test_every_field_is_saved_and_restored():
    for history in (filled(), ActionHistory()):
        assert ActionHistory.restore(json.loads(json.dumps(history.dump_state()))) == history


def test_past_times_change_only_after_a_reboot():
    history = filled()
    history.clamp_times(policy(futile=600.0), 100.0)
    assert history == filled()
    history.clamp_times(policy(futile=600.0), 100.0, rebooted=True)
    assert history == ActionHistory({"e": L3Detachment(100.0, 2)}, None, 1, 700.0, 95, 100.0, {"b": 100.0})
