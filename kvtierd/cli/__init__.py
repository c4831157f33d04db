"""kvtierctl: one module per verb. Verbs import what they need when they run, so that each starts fast."""

import atexit
import gc
import io
import json
import os
import sys
from collections.abc import Sequence

from kvtierd.errors import KvtierError

GC_THRESHOLD_OBJECTS = 100_000
INTERRUPTED = 130  # the exit code after Ctrl-C


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs kvtierctl and exits: 0 ok, 1 failure or problem found, 2 usage, 3 daemon unreachable, 130 Ctrl-C.

    A pipe that its reader has closed counts as ok. Without ``arguments``, reads ``sys.argv`` and makes the process
    collect garbage less often.
    """
    if arguments is None:
        # Imports make many objects and little garbage: collect less often, and not at exit.
        gc.set_threshold(GC_THRESHOLD_OBJECTS)
        atexit.register(gc.freeze)
    import typer

    from kvtierd.cli.app import app
    from kvtierd.cli.common import advised, final_warnings, piped_width, warn
    from kvtierd.cli.interruption import clear_interrupt_notice, print_interrupt_notice

    usage_error: type[Exception] = typer.BadParameter.__bases__[0]  # typer brings a click of its own

    if isinstance(sys.stdout, io.TextIOWrapper):
        # A locale that lacks a character is no reason to fail.
        sys.stdout.reconfigure(errors="backslashreplace")
    argv = list(sys.argv[1:] if arguments is None else arguments)
    try:
        result = app(argv, prog_name="kvtierctl", standalone_mode=False, terminal_width=piped_width())
        code = result if isinstance(result, int) else 0
        sys.stdout.flush()  # so that a closed pipe is noticed here, and not at exit
    except typer.Exit as exit_:
        code = exit_.exit_code
    except usage_error as error:
        error.show()  # type: ignore[attr-defined]
        code = 2
    except typer.Abort:
        code = INTERRUPTED
    except KvtierError as error:
        _print_error(error, as_json="--json" in argv)
        code = error.exit_code
    except KeyboardInterrupt:
        code = INTERRUPTED
    except BrokenPipeError:
        # The reader (head, less) closed the pipe. That is no error; keep Python from reporting it at exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        code = 0
    if code == INTERRUPTED:
        print_interrupt_notice()
    clear_interrupt_notice()
    advised["node"] = None
    while final_warnings:
        warn(final_warnings.pop())
    sys.exit(code)


def _print_error(error: KvtierError, *, as_json: bool) -> None:
    """Prints the error as JSON on stdout, or else as text on stderr."""
    from kvtierd.cli.common import print_raw, print_text, with_advised_node

    if as_json:
        print_raw(json.dumps({"error": with_advised_node(error.as_dict())}))
        return
    text = f"kvtierctl: {error.message}"
    text += f"\n  why: {error.why}" if error.why else ""
    text += f"\n  do:  {error.hint}" if error.hint else ""
    print_text(*text.split("\n"), error=True)
