"""Generates the packaged settings file: valid as installed, with every key documented."""

import textwrap

from kvpack.settings_schema import SettingDoc, SettingsTableDoc, describe_tables

WIDTH = 100
PRESET_VALUES = {("[pool]", "dram"): '"32GiB"'}
HEAD = """\
# Settings of kvtierd. What each key means at length: man 5 kvtierd.toml
#
#   kvtierctl conf check /etc/kvtierd/kvtierd.toml    is it right?
#   kvtierctl plan                                    what would happen? (touches nothing)
#   systemctl enable --now kvtierd                    do it, now and after every boot
#   systemctl reload kvtierd                          take changes; engines go on
#
# Lines that begin with "#" and a key show the default. Files in /etc/kvtierd/conf.d/*.toml are laid over this
# one, by name. Whole examples are in /usr/share/doc/kvtierd/examples/.
"""


def render() -> str:
    parts = [HEAD]
    parts += [_render_table(table) for table in describe_tables()]
    return "\n".join(parts)


def _render_table(table: SettingsTableDoc) -> str:
    """Returns the table's text, with the header commented out if the header alone would have an effect."""
    lines = [f"# {line}" for line in textwrap.wrap(_capitalize_first(table.description), WIDTH)]
    # Keep headers active where that has no effect, so that an uncommented key lands in the right table.
    lines.append(f"#{table.header}" if table.has_effect_when_empty else table.header)
    lines += [line for key in table.keys for line in _render_setting(table, key)]
    return "\n".join(lines) + "\n"


def _render_setting(table: SettingsTableDoc, key: SettingDoc) -> list[str]:
    """Returns comment lines with the description and the default or an example. Only ``PRESET_VALUES`` are set."""
    text = f"{key.description} ({key.kind})"
    lines = ["", *(f"# {line}" for line in textwrap.wrap(text, WIDTH))]
    value = PRESET_VALUES.get((table.header, key.name))
    if value is not None:
        return [*lines, f"{key.name} = {value}"]
    if key.default is not None:
        empty = key.default in {"[]", "{}", '""'} and key.examples
        example = f"    # for example: {key.name} = {key.examples[0]}" if empty else ""
        return [*lines, f"#{key.name} = {key.default}{example}"]
    return [
        *lines,
        f"# for example: {key.name} = {key.examples[0]}" if key.examples else f"# {key.name}: not set",
    ]


def _capitalize_first(text: str) -> str:
    return text[:1].upper() + text[1:]
