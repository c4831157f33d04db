from kvtierd.base.held_since import HeldSince


def test_a_condition_keeps_its_time_until_it_is_missing_once():
    held = HeldSince()
    held.observe("ab", 1.0)
    held.observe("bc", 2.0)
    held.observe("abc", 3.0)
    assert held == {"a": 3.0, "b": 1.0, "c": 2.0}
    assert held.lasting(2.0, 4.0) == ["b", "c"]
