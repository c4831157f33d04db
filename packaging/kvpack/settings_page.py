"""Generates docs/settings.md from the settings model."""

from kvpack.settings_schema import SettingDoc, describe_tables

# The page begins with these: table -> keys.
COMMON_SETTINGS = {
    "[pool]": ("dram",),
    "[[engine]]": ("name", "plugin", "model", "devices", "port", "host", "runner", "image", "args", "env"),
    "[meta]": ("runner", "image", "privileged", "python"),
    "[gateway]": ("host", "port", "api_key_file"),
    "[cluster]": ("mode", "master"),
    "[[cluster.peers]]": ("name", "address"),
}
HEAD = """\
# Settings

<!-- Generated from kvtierd/settings: UPDATE_GOLDENS=1 pytest tests/unit/packaging/test_settings_page.py -->

## What most hosts need

One host needs `[pool]` and an `[[engine]]` for each engine. Add `[meta]` to run MemCache from an image or another
Python, `[gateway]` for one address in front of all engines, and `[cluster]` to share the pool between hosts.
A table's link leads to all its keys.
"""
SOURCES = """\
## Files and values

kvtierd reads three sources; a later one overrides an earlier one:

1. `/etc/kvtierd/kvtierd.toml`, or the file given with `--settings`. [examples/](../examples) has complete ones.
2. `conf.d/*.toml` beside that file, in name order. An `[[engine]]` with a known name changes it; a new name adds one.
3. Environment variables `KVTIERD_<SECTION>__<KEY>`, such as `KVTIERD_POOL__DRAM=64GiB`. Lists and tables are JSON there.

`kvtierctl conf check FILE` reports mistakes with file, line and key, and those in an engine's `args` with the engine's
name. Unknown keys are errors. `kvtierctl plan` adds what depends on the host, such as its memory, cards and engines.

A **size** is text such as `"64GiB"`: KiB, MiB, GiB and TiB count by 1024; kB, MB, GB and TB by 1000.
A **duration** is text such as `"500ms"`, `"10s"` or `"2m"`. The `args` of an engine are described by its plugin:
[vLLM](../plugins/kvtierd-vllm/README.md), [SGLang](../plugins/kvtierd-sglang/README.md),
[reference engine](../plugins/kvtierd-refengine/README.md).
"""


def render() -> str:
    lines = [HEAD, *_render_common_settings(), "", SOURCES]
    for table in describe_tables():
        lines += [f"## `{table.header}`", "", table.description[:1].upper() + table.description[1:], ""]
        lines += [
            "| key | type | default | meaning |",
            "|---|---|---|---|",
            *map(_render_setting_row, table.keys),
            "",
        ]
    return "\n".join(lines)


def _render_common_settings() -> list[str]:
    """Returns the lines of one table with the rows of ``COMMON_SETTINGS``."""
    settings = {(table.header, key.name): key for table in describe_tables() for key in table.keys}
    lines = ["| table | key | type | default | meaning |", "|---|---|---|---|---|"]
    for header, names in COMMON_SETTINGS.items():
        anchor = header.strip("[]").replace(".", "")
        lines += [
            f"| [`{header}`](#{anchor}) {_render_setting_row(settings[header, name])}" for name in names
        ]
    return lines


def _render_setting_row(key: SettingDoc) -> str:
    default = "required" if key.required else "not set" if key.default is None else f"`{key.default}`"
    example = next((f". Example: `{e}`" for e in key.examples if e != key.default and e not in key.kind), "")
    meaning = key.description.replace("<", "&lt;") + example
    cells = (f"`{key.name}`", key.kind.replace(" | ", ", "), default, meaning)
    return "| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |"
