"""Predicts whether a changed engine still finds the blocks that it has stored. Pure."""

from kvtierd.plan.model import KeyPlan, UnitSpec


def describe_key_change(old: UnitSpec, new: UnitSpec, *, has_other_model: bool) -> str | None:
    """Returns a sentence on why the engine gets, or may get, new keys.

    Returns ``None`` if the keys stay the same, or either specification does not use the pool.

    Args:
        old: What the engine runs with, or has last been planned with.
        has_other_model: Its ``model`` setting differs.
    """
    if not (old.uses_pool and new.uses_pool):
        return None
    before = old.kv_keys or KeyPlan()
    after = new.kv_keys or KeyPlan()
    if why := _certain_cause_of_new_keys(old, new, before, after):
        return f"{new.id} gets new keys, since {why}"
    # The identity comes from the content of files, which are read only at the engine's start.
    if before.weights != after.weights and not after.stated:
        return f"{new.id} gets new keys, unless its new weights are a copy of the old ones"
    if (before.option_file, before.long_rope_options) != (after.option_file, after.long_rope_options):
        cause = "its new file of options changes its KV"
        if before.option_file == after.option_file:
            cause = "its model uses LongRoPE, whose KV depends on the maximum length"
        return f"{new.id} gets new keys if {cause}"
    if has_other_model:
        return f"{new.id} gets new keys if the engine itself puts the name of its model into them"
    return None


def _certain_cause_of_new_keys(old: UnitSpec, new: UnitSpec, before: KeyPlan, after: KeyPlan) -> str:
    """Returns the first difference that certainly changes the engine's keys, as a clause, or ""."""
    if old.plugin != new.plugin:
        return "its plugin changes"
    if bool(before.weights) != bool(after.weights):
        return f"they will {'now' if after.weights else 'no longer'} identify its weights"
    if after.weights and before.stated != after.stated:
        return "its weights_id changes"
    if before.options != after.options:
        return "its release or an option that shapes its KV changes"
    if old.env.get("PYTHONHASHSEED") != new.env.get("PYTHONHASHSEED"):
        return "its hash seed changes"
    return ""
