"""The verbs of kvtierctl and its global options. A verb's module is imported only when the verb is called."""

import functools
import importlib
import inspect
from collections.abc import Iterator, Mapping
from typing import Annotated, Any

import typer
from typer.core import TyperCommand, TyperGroup
from typer.main import get_command

from kvtierd import __version__
from kvtierd.cli import common
from kvtierd.cli.wait_option import BARE_WAIT, TIMEOUT, WAIT, with_wait_seconds, with_wait_switch

# Heading -> verb -> ("module:function or Typer" in this package, its line in --help).
GROUPS = {
    "Every day": {
        "status": ("status:status", "Show tiers, units and problems."),
        "engines": ("engines:engines", "List all nodes' engines and free cards."),
        "why": ("policy:why", "Explain a unit's state and the policy's decisions."),
        "events": ("events:events", "Show starts, exits, decisions and problems."),
        "logs": ("logs:logs", "Show the output of a unit."),
    },
    "Units": {
        "start": ("units:start", "Start units."),
        "stop": ("units:stop", "Stop units."),
        "restart": ("units:restart", "Restart units."),
        "drain": ("units:drain", "Turn traffic away from an engine, then stop it."),
    },
    "Settings": {
        "plan": ("plan:plan", "Show the planned units, files and memory."),
        "apply": ("apply:apply", "Apply the settings and restart changed units."),
        "rollback": ("apply:rollback", "Return to earlier settings that proved good."),
        "history": ("revisions.verbs:history", "List the settings that this node was given."),
        "reload": ("apply:reload", "Apply the settings without restarts."),
        "conf": ("conf:conf_app", "Check configuration files."),
        "import": ("import_engines:import_engines", "Make settings from a running engine or its script."),
    },
    "Host": {
        "doctor": ("doctor:doctor", "Check this host and its settings."),
        "trial": ("trial:trial", "Try the planned pool without a model."),
        "inventory": ("inventory:inventory", "Show this host's hardware and software."),
        "support-bundle": ("support_bundle:support_bundle", "Collect diagnostics, without secrets."),
        "version": ("version:version", "Show the installed and running versions."),
    },
    "Cluster": {
        "peers": ("cluster:peers", "Show the nodes and the master."),
        "switchover": ("cluster:switchover", "Make another node the master."),
        "promote": ("cluster:promote", "Make this node the master after the old one is lost."),
        "pause": ("cluster:pause", "Suspend policy actions and this node's candidacy."),
        "resume": ("cluster:resume", "End the pause."),
        "maintenance": ("maintenance:maintenance_app", "Mark a host as out, so that it raises no alarm."),
        "voters": ("voters:voters_app", "Change the voters, or recover a lost majority."),
        "join": ("join:join", "Make this host a node, from its bundle."),
        "revisions": ("revisions.verbs:revisions_app", "Let the CA's key change this host, or not."),
        "certs": ("certs:certs_app", "Manage the nodes' certificates."),
    },
    "Pool": {
        "verify": ("workload.verify:verify", "Prove that an engine gets hits from the pool."),
        "l3": ("l3:l3_app", "Detach an engine from the pool, or attach it."),
        "purge": ("purge:purge", "Empty the pool."),
        "hugepages": ("hugepages:hugepages", "Show, reserve or release hugepages."),
        "ssd": ("ssd:ssd_app", "List, prepare or release the disks of the SSD tier."),
        "policy": ("policy:policy_app", "Show, reset or simulate automatic actions."),
    },
    "Workload": {
        "size": ("workload.size:size", "Estimate the pool size for a model and workload."),
        "dataset": ("workload.dataset:dataset_app", "Make test datasets."),
        "bench": ("workload.bench:bench_app", "Measure an engine, compare runs, write reports."),
    },
    "Development": {
        "demo": ("workload.demo:demo", "Run a pool and an engine in emulation."),
        "plugins": ("plugins:plugins", "List the installed engine plugins."),
        "plugin": ("plugin:plugin_app", "Create an engine plugin."),
    },
}
_TARGETS = {name: target for group in GROUPS.values() for name, (target, _) in group.items()}


class VerbCommand(TyperCommand):
    """A verb with both spellings of --wait, and plain help.

    The help has the description, examples, options by ``rich_help_panel``, and JSON fields.
    """

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parses the arguments with either spelling of --wait, and records a bare --wait for ``is_wait_bare``."""
        options: dict[str, Any] = {
            name: param for param in self.params if param.param_type_name == "option" for name in param.opts
        }
        with_value = {name for name, option in options.items() if not option.is_flag}
        if WAIT in options and options[WAIT].metavar == "[SECONDS]":
            typed = args
            args = with_wait_seconds(typed, with_value)
            ctx.meta[BARE_WAIT] = args != typed
        elif WAIT in options and WAIT not in with_value and TIMEOUT in options:
            args = with_wait_switch(args, with_value)
        return super().parse_args(ctx, args)

    def format_help_text(self, ctx: Any, formatter: Any) -> None:
        description, _ = self._split_help()
        _write_paragraphs(formatter, description)
        _write_examples(ctx, formatter)

    def format_epilog(self, ctx: Any, formatter: Any) -> None:
        _, json_fields = self._split_help()
        _write_paragraphs(formatter, json_fields)

    def _split_help(self) -> tuple[str, str]:
        """Splits the docstring before the first paragraph that begins with "JSON"."""
        description, word, rest = inspect.cleandoc(self.help or "").partition("\n\nJSON")
        return description, (word + rest).strip()

    def format_options(self, ctx: Any, formatter: Any) -> None:
        sections: dict[str, list[tuple[str, str]]] = {}
        for param in self.get_params(ctx):
            if record := param.get_help_record(ctx):
                heading = getattr(param, "rich_help_panel", None) or f"{param.param_type_name.title()}s"
                sections.setdefault(heading, []).append(record)
        for heading, records in sections.items():
            with formatter.section(heading):
                formatter.write_dl(records)


class _VerbGroup(TyperGroup):
    """A verb with commands of its own, whose help ends with their examples."""

    def format_epilog(self, ctx: Any, formatter: Any) -> None:
        _write_examples(ctx, formatter)


def _write_examples(ctx: Any, formatter: Any) -> None:
    """Writes the verb's examples without wrapping them, so that they can be copied."""
    from kvtierd.cli.examples import example_lines

    verb = ctx.command_path.removeprefix(f"{ctx.find_root().command_path} ")
    with formatter.section("Examples"):
        for line in example_lines(verb):
            formatter.write(" " * formatter.current_indent + line + "\n")


def _write_paragraphs(formatter: Any, text: str) -> None:
    if text:
        formatter.write_paragraph()
        with formatter.indentation():
            formatter.write_text(text)


@functools.cache
def _load_verb_command(name: str) -> Any:
    module, _, attribute = _TARGETS[name].partition(":")
    target = getattr(importlib.import_module(f"kvtierd.cli.{module}"), attribute)
    # Typer builds commands only from an app, so each verb gets one of its own. An app with a single command and no
    # completion options turns into that command instead of a group.
    parent = typer.Typer(add_completion=False, rich_markup_mode=None)
    if isinstance(target, typer.Typer):
        for command in target.registered_commands:
            if command.cls in {None, TyperCommand}:  # a verb may parse its arguments itself
                command.cls = VerbCommand
        parent.add_typer(target, name=name, cls=_VerbGroup)
        return typer.main.get_group(parent).commands[name]
    parent.command(name, cls=VerbCommand)(target)
    return get_command(parent)


class _LazyVerbs(Mapping[str, Any]):
    def __getitem__(self, name: str) -> Any:
        return _load_verb_command(name)

    def __iter__(self) -> Iterator[str]:
        return iter(_TARGETS)

    def __len__(self) -> int:
        return len(_TARGETS)


class _RootGroup(TyperGroup):
    def __init__(self, **attributes: Any) -> None:
        # Typer looks verbs up in ``commands``. Reading its values imports every verb, so the help uses only the names.
        attributes["commands"] = _LazyVerbs()
        super().__init__(**attributes)

    def list_commands(self, ctx: Any) -> list[str]:
        return list(self.commands)

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        width = max(map(len, _TARGETS))
        for heading, group in GROUPS.items():
            with formatter.section(heading):
                formatter.write_dl([(name.ljust(width), summary) for name, (_, summary) in group.items()])


app = typer.Typer(
    name="kvtierctl",
    cls=_RootGroup,
    help="Manage the tiered KV cache of this host. Exit 0: ok; 1: failure or problem found; 2: usage error;"
    " 3: the daemon cannot be reached.",
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,  # rich help is slow to import and truncates long option names
    context_settings={"help_option_names": ["-h", "--help"]},
)


def _print_version_and_exit(is_requested: bool) -> None:
    if is_requested:
        common.print_text(f"kvtierctl {__version__}")
        raise typer.Exit


@app.callback()
def _store_global_options(
    settings: common.SettingsOption = None,
    socket: common.SocketOption = None,
    _version: Annotated[
        bool,
        typer.Option(
            "--version", callback=_print_version_and_exit, is_eager=True, help="Show kvtierctl's version."
        ),
    ] = False,
) -> None:
    common.global_options["settings"] = settings
    common.global_options["socket"] = socket
