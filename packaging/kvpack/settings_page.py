"""Generates docs/settings.md from the settings model."""

from __future__ import annotations

from kvpack.settings_schema import SettingDoc, describe_tables

HEAD = """\
# Settings

<!-- Generated from kvtierd/settings: UPDATE_GOLDENS=1 pytest tests/unit/packaging/test_settings_page.py -->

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
    lines = [HEAD]
    for table in describe_tables():
        lines += [f"## `{table.header}`", "", table.description[:1].upper() + table.description[1:], ""]
        lines += [
            "| key | type | default | meaning |",
            "|---|---|---|---|",
            *map(_render_setting_row, table.keys),
            "",
        ]
    return "\n".join(lines)


def _render_setting_row(key: SettingDoc) -> str:
    default = "required" if key.required else "not set" if key.default is None else f"`{key.default}`"
    example = next((f". Example: `{e}`" for e in key.examples if e != key.default and e not in key.kind), "")
    meaning = key.description.replace("<", "&lt;") + example
    cells = (f"`{key.name}`", key.kind.replace(" | ", ", "), default, meaning)
    return "| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |"
