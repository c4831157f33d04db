"""Generates kvtierd(8), kvtierctl(1) and kvtierd.toml(5) from the argument parsers and the settings model."""

import argparse

from kvpack import verbs
from kvpack.roff import ManPage, bold, escape, italic
from kvpack.settings_schema import SettingsTableDoc, describe_tables
from kvtierd.daemon import argument_parser

FILES = (
    (
        "/etc/kvtierd/kvtierd.toml",
        "settings, see `kvtierd.toml`(5); `/etc/kvtierd/conf.d/*.toml` override it",
    ),
    (
        "/var/lib/kvtierd",
        "state: the plan in force, hugepages that kvtierd raised, events, MemCache's files (conf/)",
    ),
    ("/run/kvtierd", "the control socket kvtierd.sock (mode 0660, group kvtierd) and records of processes"),
    ("/var/log/kvtierd", "MemCache's logs, and the output of units where no systemd keeps it"),
)
ENVIRONMENT = (
    ("KVTIERD_<SECTION>__<KEY>", "overrides a setting, as in `KVTIERD_POOL__DRAM=64GiB`"),
    ("KVTIERD_SETTINGS", "the settings file that kvtierctl uses when --settings is not given"),
    ("KVTIERD_SOCKET", "the control socket that kvtierctl uses when --socket is not given"),
)


def render_pages(version: str, date: str) -> dict[str, str]:
    """Returns each man page's roff source, by file name. ``date`` is YYYY-MM-DD."""
    return {
        "kvtierd.8": _render_kvtierd_page(version, date),
        "kvtierctl.1": _render_kvtierctl_page(version, date),
        "kvtierd.toml.5": _render_settings_page(version, date),
    }


def _render_kvtierd_page(version: str, date: str) -> str:
    page = ManPage(
        "kvtierd", 8, version=version, date=date, summary="node daemon for a tiered KV cache on Ascend hosts"
    )
    actions = [a for a in argument_parser()._actions if a.option_strings]
    page.add_heading("Synopsis")
    page.add_raw_line(" ".join((bold("kvtierd"), *(f"[{_format_argparse_option(a)}]" for a in actions))))
    page.add_heading("Description")
    page.add_paragraphs(
        "kvtierd sets up and supervises this host's part of a tiered KV cache: HBM in the inference engine, and"
        " a shared DRAM pool over MemCache. From one settings file it makes a plan, reserves hugepages, writes"
        " MemCache's files, and runs the MetaService, the pool holders, a local endpoint and the engines.",
        "Units outlive the daemon. When it stops, is killed or is replaced by a new version, the units go on, and the"
        " next daemon adopts them. `kvtierctl stop --all` stops them.",
    )
    page.add_heading("Options")
    for action in actions:
        page.add_item(_format_argparse_option(action), action.help or "")
    page.add_heading("Signals")
    page.add_item(
        bold("SIGHUP"), "Reads the settings again, as `kvtierctl reload` does. No running unit is restarted."
    )
    page.add_item(
        bold("SIGTERM, SIGINT"),
        "Ends the daemon. Units go on, unless stop_units_on_exit is true in [daemon] of the settings.",
    )
    page.add_heading("Under systemd")
    page.add_paragraphs(
        "`kvtierd.service` starts the daemon; it wants `kvtierd-hugepages.service`, which reserves hugepages first and"
        " fails loudly when the kernel grants fewer. Units are in `kvtierd.slice`, as is the daemon:"
        " `systemctl stop kvtierd.slice` stops everything. Neither is enabled when the package is installed, since"
        " only the operator knows how much memory the pool may have.",
    )
    _add_common_sections(page)
    return page.render()


def _format_argparse_option(action: argparse.Action) -> str:
    names = ", ".join(bold(option) for option in action.option_strings)
    return names if action.nargs == 0 else f"{names} {italic(str(action.metavar or action.dest.upper()))}"


def _render_kvtierctl_page(version: str, date: str) -> str:
    page = ManPage(
        "kvtierctl", 1, version=version, date=date, summary="look after the tiered KV cache of this host"
    )
    page.add_heading("Synopsis")
    page.add_raw_line(
        f"{bold('kvtierctl')} [{italic('OPTION')}]... {italic('VERB')} [{italic('ARGUMENT')}]..."
    )
    page.add_heading("Description")
    page.add_paragraphs(verbs.program_help())
    page.add_heading("Options before the verb")
    for param in (*verbs.global_params(), verbs.HELP):
        page.add_item(_format_option(param), param.description)
    page.add_heading("Verbs")
    for verb in verbs.list_verbs():
        page.add_subheading(verb.usage)
        first_paragraph, *details = verb.help.split("\n\n")
        page.add_paragraphs(first_paragraph)
        page.add_example(verb.example_lines)
        page.add_paragraphs(*details)
        for param in verb.arguments:
            page.add_item(italic(param.metavar), param.description)
        for param in verb.options:
            page.add_item(_format_option(param), param.description)
    page.add_heading("Exit status")
    page.add_item("0", "All is well, or what was asked for is done.")
    page.add_item(
        "1", "The thing asked about is bad, or what was asked for is refused; the reason is on stderr."
    )
    page.add_item("2", "The command line is wrong.")
    page.add_item("3", "The daemon cannot be reached.")
    _add_common_sections(page)
    return page.render()


def _format_option(param: verbs.Param) -> str:
    names = ", ".join(bold(opt) for opt in param.opts)
    return f"{names} {italic(param.metavar)}" if param.takes_value else names


def _render_settings_page(version: str, date: str) -> str:
    page = ManPage("kvtierd.toml", 5, version=version, date=date, summary="settings of kvtierd")
    page.add_heading("Synopsis")
    page.add_paragraphs("`/etc/kvtierd/kvtierd.toml`, `/etc/kvtierd/conf.d/*.toml`")
    page.add_heading("Description")
    page.add_paragraphs(
        "One TOML file. The files of conf.d beside it override it in name order, and the environment overrides those."
        " An [[engine]] of a drop-in with a known name changes that engine, one with a new name adds one."
        " `kvtierctl conf check` names the file, line and key of everything that is wrong.",
        'A `size` is text such as "64GiB" or "500MB": KiB, MiB, GiB and TiB count by 1024; kB, MB, GB and TB by'
        ' 1000. A `duration` is text such as "500ms", "10s" or "2m".',
    )
    for table in describe_tables():
        page.add_heading(table.header)
        _add_settings_table(page, table)
    page.add_heading("Example")
    page.add_example(
        [
            "[pool]",
            'dram = "256GiB"',
            "",
            "[meta]",
            'python = "/usr/local/python3.11.14/bin/python3"',
            "",
            "[[engine]]",
            'name = "qwen3"',
            'plugin = "vllm-ascend"',
            'model = "/data/weights/Qwen3-32B"',
            "devices = [0, 1]",
            "port = 8113",
            "args = { tensor-parallel-size = 2, max-model-len = 32768 }",
        ]
    )
    _add_common_sections(page)
    return page.render()


def _add_settings_table(page: ManPage, table: SettingsTableDoc) -> None:
    page.add_paragraphs(table.description[:1].upper() + table.description[1:])
    for key in table.keys:
        if key.required:
            default = "required"
        elif key.default is None:
            default = "not set by default"
        else:
            default = f"default {key.default}"
        text = f"{key.description[:1].upper()}{key.description[1:]}. "
        page.add_item(f"{bold(key.name)} ({escape(key.kind)}; {escape(default)})", text.rstrip())
        if key.examples:
            page.add_raw_line(f"Example: {escape(f'{key.name} = {key.examples[0]}')}")


def _add_common_sections(page: ManPage) -> None:
    page.add_heading("Files")
    for path, text in FILES:
        page.add_item(italic(path), text[:1].upper() + text[1:] + ".")
    page.add_heading("Environment")
    for name, text in ENVIRONMENT:
        page.add_item(bold(name), text[:1].upper() + text[1:] + ".")
    page.add_heading("See also")
    page.add_paragraphs(
        "`kvtierd`(8), `kvtierctl`(1), `kvtierd.toml`(5), `systemctl`(1); /usr/share/doc/kvtierd/operator.md"
    )
