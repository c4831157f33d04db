"""kvtierctl dataset: make a test set of long documents or conversations."""

import contextlib
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

from kvtierd.cli.app import VerbCommand
from kvtierd.cli.common import JsonOption, print_json, print_text, warn_of_ignored
from kvtierd.errors import UsageError

if TYPE_CHECKING:
    from kvtierd.tools.dataset.convert import ConversionResult, FileProgress

dataset_app = typer.Typer(
    help="Make test sets of long documents and conversations.",
    no_args_is_help=True,
    pretty_exceptions_enable=False,
)


class _MultiValueCommand(VerbCommand):
    """Lets --input and --source-fields take several values, ``--input a b``, as argparse does."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        # Rewrites "--input a b" as "--input a --input b". ``list_option`` is the option whose values are being read; it
        # is empty at the first word, so ``number - 1`` is never negative.
        expanded: list[str] = []
        list_option = ""
        for number, word in enumerate(args):
            if word.startswith("-") and word != "-":
                list_option = word if word in {"--input", "--source-fields"} else ""
            elif list_option and args[number - 1] != list_option:
                expanded.append(list_option)
            expanded.append(word)
        return super().parse_args(ctx, expanded)


@dataset_app.command("convert", cls=_MultiValueCommand)
def convert(
    context: typer.Context,
    input_: Annotated[
        list[Path] | None,
        typer.Option(
            "--input",
            metavar="FILE...",
            help="JSON, JSON lines, CSV or a vLLM log; .gz and .zst too.  [default: multi_news.jsonl]",
        ),
    ] = None,
    output: Annotated[Path, typer.Option(help="The file to write.")] = Path("test_py_multi_news.jsonl"),
    top_n: Annotated[int, typer.Option(min=1, help="How many records to choose.")] = 64,
    min_length: Annotated[int, typer.Option(min=0, help="Leave out records shorter than this.")] = 1024,
    max_length: Annotated[int, typer.Option(min=0, help="Leave out records longer than this.")] = 4096,
    repeat: Annotated[int, typer.Option(min=1, help="How many times each record appears.")] = 2,
    source_fields: Annotated[
        list[str] | None,
        typer.Option(
            metavar="FIELD...",
            help="Fields that make the question, joined.  [default: context, or the prompt]",
        ),
    ] = None,
    count_mode: Annotated[
        Literal["valid-only", "all-lines"],
        typer.Option(help="What --top-n counts: chosen records, or lines read."),
    ] = "valid-only",
    alternate_order: Annotated[
        Literal["True", "False"], typer.Option(help="Every second repetition runs backwards.")
    ] = "True",
    output_format: Annotated[
        Literal["qa", "multi-turn", "openai"],
        typer.Option(
            help="qa: one question per line; multi-turn: ShareGPT; openai: messages, one conversation per line."
        ),
    ] = "multi-turn",
    rounds: Annotated[int, typer.Option(min=1, help="Questions in a conversation (not for qa).")] = 4,
    tokenizer: Annotated[
        Path | None,
        typer.Option(help="Model directory or tokenizer.json: lengths in tokens, not the records' own."),
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Choose records by length, repeat them, and write QA pairs or conversations.

    The output is written atomically. JSON: output, format, selected, questions, conversations, left_over,
    length {min, max, unit}, skipped {reason: {count, first}}, notes.
    """
    from kvtierd.tools.dataset.convert import ConvertOptions
    from kvtierd.tools.dataset.convert import convert as run
    from kvtierd.tools.tokens import load_tokenizer

    if min_length > max_length:
        raise UsageError(f"--min-length {min_length} is above --max-length {max_length}")
    if output_format == "qa":
        warn_of_ignored(context, "with --output-format qa", "rounds")
    defaults = ConvertOptions()
    options = ConvertOptions(
        inputs=tuple(input_ or defaults.inputs),
        output=output,
        top_n=top_n,
        min_length=min_length,
        max_length=max_length,
        repeat=repeat,
        source_fields=tuple(source_fields or defaults.source_fields),
        count_mode=count_mode,
        alternate_order=alternate_order == "True",
        output_format=output_format,
        rounds=rounds,
    )
    encode = load_tokenizer(tokenizer) if tokenizer else None
    with _progress_bar(options.inputs, quiet=as_json) as progress:
        result = run(options, encode=encode, progress=progress)
    unit = "tokens" if tokenizer else "as the records say"
    if as_json:
        print_json(
            {
                "output": str(output),
                "format": options.output_format,
                "selected": result.selected,
                "questions": result.written,
                "conversations": result.conversations,
                "left_over": result.left_over,
                "length": {"min": result.shortest, "max": result.longest, "unit": unit},
                "skipped": result.skips.as_dict(),
                "notes": list(result.notes),
            }
        )
    else:
        _print_conversion_result(result, options.output, options.repeat, unit)


@dataset_app.command("sample")
def sample(
    output: Annotated[Path, typer.Option(help="The file to write.")] = Path("sample.jsonl"),
    records: Annotated[int, typer.Option(min=1, max=1_000_000, help="Number of records.")] = 64,
    min_length: Annotated[int, typer.Option(min=16, help="Minimum words per record.")] = 1024,
    max_length: Annotated[int, typer.Option(min=16, help="Maximum words per record.")] = 4096,
    seed: Annotated[int, typer.Option(help="The same seed gives the same file.")] = 0,
    as_json: JsonOption = False,
) -> None:
    """Generate a small dataset in LongBench's format, offline.

    JSON: output, records.
    """
    from kvtierd.tools.dataset.sample import write_sample

    if min_length > max_length:
        raise UsageError(f"--min-length {min_length} is above --max-length {max_length}")
    write_sample(output, records=records, shortest=min_length, longest=max_length, seed=seed)
    if as_json:
        print_json({"output": str(output), "records": records})
    else:
        print_text(f"{output}: {records:,} records of {min_length:,} to {max_length:,} words")


def _print_conversion_result(result: ConversionResult, output: Path, repeat: int, unit: str) -> None:
    lengths = f"lengths {result.shortest:g} to {result.longest:g} ({unit})"
    times = f"{repeat} times" if repeat > 1 else "once"
    print_text(f"{result.selected:,} records chosen, {lengths}, each taken {times}")
    contents = f"{result.written:,} questions"
    if result.conversations is not None:
        contents += (
            f" in {result.conversations:,} conversations of {result.written // result.conversations:,}"
        )
    print_text(f"{output}: {contents}")
    if result.left_over:
        print_text(f"left over: {result.left_over} questions that do not fill a conversation")
    for line in result.skips.lines():
        print_text(f"skipped or changed: {line}")
    for note in result.notes:
        print_text(f"note: {note}")


@contextlib.contextmanager
def _progress_bar(inputs: tuple[Path, ...], *, quiet: bool) -> Iterator[FileProgress | None]:
    """Shows a bar over the bytes of all inputs, and yields its update callback; ``None`` if quiet or piped."""
    if quiet or not sys.stderr.isatty():
        yield None
        return
    from rich.progress import BarColumn, DownloadColumn, Progress, TimeRemainingColumn

    from kvtierd.cli.console import Console

    sizes = {path: path.stat().st_size if path.is_file() else 0 for path in inputs}
    bar = Progress(
        BarColumn(), DownloadColumn(), TimeRemainingColumn(), console=Console(stderr=True), transient=True
    )
    with bar:
        task = bar.add_task("", total=sum(sizes.values()))
        done = dict.fromkeys(inputs, 0)

        def update_bar(path: Path, bytes_read: int) -> None:
            done[path] = bytes_read
            bar.update(task, completed=sum(done.values()))

        yield update_bar
