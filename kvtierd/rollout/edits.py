"""Describes edits that nobody has applied, and finds what kvtierd must not take back by itself. Pure.

Above all that is an API key or another secret: whoever replaces or removes one may be locking somebody out.
"""

from collections.abc import Mapping

from kvtierd.base.secrets.files import MASK
from kvtierd.base.secrets.redact import secrets_in
from kvtierd.base.secrets.rules import is_secret_name
from kvtierd.plan.engines.identity import short_hash
from kvtierd.plan.record import Record
from kvtierd.rollout.revision import Change, Revision, differing_values
from kvtierd.settings.difference import SettingValue, diff_setting_values

_SECRET_FILE_SUFFIXES = ("key_file", "tls.key")  # of the settings that name a file with a secret
_OPTION_PREFIX = ".config."


class UnappliedEdit(Record):
    """An edit of the settings or the ``config`` file that a boot or a crash has brought to an engine.

    Attributes:
        change: ``Change.fingerprint``.
        settings_id: See ``settings_id``.
        settings, options: The names of what was edited, in the settings and in the ``config`` file.
        secrets: The names of those among them that have or name a secret.
        failure: Why the engine has failed with it; "" while it has not.
    """

    change: str
    settings_id: str
    settings: tuple[str, ...] = ()
    options: tuple[str, ...] = ()
    secrets: tuple[str, ...] = ()
    failure: str = ""


def settings_id(revision: Revision) -> str:
    """Returns a hash of a revision's settings.

    Unlike ``Revision.id``, it needs no read and outlasts an upgrade of a plugin.
    """
    return short_hash(revision.values)


def find_edit(old: Revision, new: Revision, change: Change) -> UnappliedEdit | None:
    """Returns the edit between two revisions; ``None`` if only weights, an image or the software differ."""
    keys = sorted(key for key in differing_values(old, new) if key.startswith("."))
    if not keys:
        return None
    return UnappliedEdit(
        change=change.fingerprint,
        settings_id=settings_id(new),
        settings=tuple(_display_name(key) for key in keys if not key.startswith(_OPTION_PREFIX)),
        options=tuple(_display_name(key) for key in keys if key.startswith(_OPTION_PREFIX)),
        secrets=tuple(_changed_secrets(old, new, keys)),
    )


def is_edit_to_blame(good: Revision, tried: Revision, *, has_given_up: bool) -> bool:
    """Returns whether a start has failed on its edit, and not because a mount or docker was late.

    ``has_given_up`` means that the retries have run out. A new path or image that is missing then counts as the edit's
    fault.
    """
    before = good.contents
    now = tried.contents
    has_same_names = (tried.weights, tried.image, tried.option_file) == (
        good.weights,
        good.image,
        good.option_file,
    )
    lacks_options = bool(tried.option_file) and now.options is None and before.options is not None
    if not has_same_names:
        # A new path that is missing may also be mistyped, which shows when the retries run out.
        new_paths = set(tried.weights.weights) - set(good.weights.weights)
        is_complete = now.readable and not lacks_options and new_paths <= now.real_paths.keys()
        return is_complete or has_given_up
    # Without its mount, a path is missing or leads to an empty directory. A switched link leads elsewhere.
    is_link_switched = not now.real_paths.items() <= before.real_paths.items()
    has_weights = is_link_switched or (now.weights, now.real_paths) == (before.weights, before.real_paths)
    return now.readable and has_weights and not lacks_options


def _changed_secrets(old: Revision, new: Revision, changed_keys: list[str]) -> list[str]:
    """Returns the display names of the changed settings and options that have or name a secret.

    If only a secret in the command differs, the list has a phrase that says so.
    """
    # ``changed_keys`` has no options if the file has been removed, and that removes its API key too.
    options = set((old.contents.options or {}).items()) ^ set((new.contents.options or {}).items())
    keys = {*changed_keys, *(key for key, _ in options)}
    names = sorted(_display_name(key) for key in keys if _is_secret_setting(key))
    if not names and secrets_in(old.spec.argv) != secrets_in(new.spec.argv):
        return ["a secret in its command"]  # as in ``docker_args``
    return names


def _is_secret_setting(key: str) -> bool:
    # More names mean a secret when they are options: --openai-key.
    is_option = key.startswith((_OPTION_PREFIX, ".engine.args."))
    names = [f"--{name}" if is_option else name for name in key.split(".")]
    return key.endswith(_SECRET_FILE_SUFFIXES) or any(map(is_secret_name, names))


def _display_name(key: str) -> str:
    """Returns a setting's or option's name without the leading ``.config.``, ``.engine.`` or dot."""
    return key.removeprefix(_OPTION_PREFIX).removeprefix(".engine").removeprefix(".")


def guarded_settings(earlier: Mapping[str, SettingValue], in_force: Mapping[str, SettingValue]) -> list[str]:
    """Names the differing settings that only an operator may take back. The arguments come from ``setting_values``."""
    guarded = []
    for difference in diff_setting_values(earlier, in_force):
        key = difference.key
        is_secret = MASK in difference.old + difference.new or key.endswith(_SECRET_FILE_SUFFIXES)
        # The engine's own copy of its API key may be in that file.
        key_setting = f"{key.removesuffix('.args.config')}.api_key_file"
        may_hold_key = key_setting in earlier or key_setting in in_force
        # The link may lead to other weights by now, which would get the blocks of the earlier ones.
        is_weights_id = key.endswith(".weights_id") and bool(difference.old)
        if is_secret or may_hold_key or is_weights_id:
            guarded.append(key)
    return guarded
