"""Finding the plugin that the suite is to check: an installed one, or a module on the path."""

import dataclasses
import tomllib
from importlib.metadata import EntryPoint
from pathlib import Path
from typing import TYPE_CHECKING

from kvtierd.base.text_files import TextFileError, read_lines, read_text
from kvtierd.errors import PluginError
from kvtierd.hookspecs import ENTRY_POINT_GROUP
from kvtierd.plugins import load_plugins
from kvtierd.testing.subject import Subject

if TYPE_CHECKING:
    import pytest


@dataclasses.dataclass(frozen=True)
class PluginOptions:
    """The command-line options: driver name, module (if not installed), and files of recorded engine output."""

    name: str
    module: str = ""
    metrics_files: tuple[Path, ...] = ()
    output_files: tuple[Path, ...] = ()
    args_files: tuple[Path, ...] = ()


def plugin_options(config: pytest.Config) -> PluginOptions | None:
    """Returns the plugin options of this pytest run; ``None`` without ``--kvtierd-plugin``.

    Paths count from where pytest was started, else from its root directory (for options in a project's addopts).
    """
    name = config.getoption("kvtierd_plugin")
    if not name:
        return None

    def resolve_paths(option: str) -> tuple[Path, ...]:
        """Returns the option's paths, below pytest's start directory if they exist there, else below its root."""
        given = [Path(p) for p in config.getoption(option)]
        started = config.invocation_params.dir
        return tuple(started / p if (started / p).exists() else config.rootpath / p for p in given)

    return PluginOptions(
        name,
        config.getoption("kvtierd_plugin_module") or "",
        resolve_paths("kvtierd_plugin_metrics"),
        resolve_paths("kvtierd_plugin_output"),
        resolve_paths("kvtierd_plugin_args"),
    )


def load_subject(options: PluginOptions) -> tuple[Subject | None, str]:
    """Loads the driver and its recorded files. Returns (subject, ""), or (``None``, the reason) on a failure."""
    entries = [EntryPoint(options.name, options.module, ENTRY_POINT_GROUP)] if options.module else None
    installed = load_plugins(entries)
    try:
        driver = installed.driver(options.name)
        metrics = tuple(read_text(p) for p in options.metrics_files)
        lines = tuple(line for p in options.output_files for _, line in read_lines(p))
        args = {}
        for path in options.args_files:
            args.update(tomllib.loads(read_text(path)))
    except tomllib.TOMLDecodeError as error:
        return None, f"{path} is not TOML: {error}"
    except PluginError as error:
        broken = [f"{p.name}: {p.problem}" for p in installed.plugins if p.problem]
        return None, "; ".join([error.message, *broken])
    except TextFileError as error:
        return None, str(error)
    return Subject(driver, metrics, lines, args), ""
