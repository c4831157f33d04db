"""Builds a test set from raw records: selects by length, repeats, and writes QA pairs or conversations.

For clean input the output is byte-identical to that of the commonly used conversion script, with the same options and
defaults. Repetitions are read back from the output, so memory holds one record plus 16 bytes per selected one.
"""

import array
import dataclasses
import math
import os
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, BinaryIO, Final, Literal, NamedTuple

from kvtierd.base.files import PRIVATE_MODE, open_atomic
from kvtierd.errors import WorkloadError
from kvtierd.tools.dataset.conversations import parse_conversation
from kvtierd.tools.dataset.forms import detect_form, is_one_request, use_input_as_prompt, why_not_a_request
from kvtierd.tools.dataset.records import read_values
from kvtierd.tools.dataset.skips import KNOWN_FORMS, Skips
from kvtierd.tools.dataset.times import parse_number
from kvtierd.tools.optional_imports import import_optional
from kvtierd.tools.tokens import Encode

CountMode = Literal["valid-only", "all-lines"]
OutputFormat = Literal["qa", "multi-turn", "openai"]

FileProgress = Callable[[Path, int], None]
"""Called with the input file and the bytes read from it so far."""

_SUFFIXES: Final = {"qa": ".jsonl", "multi-turn": ".json", "openai": ".jsonl"}
_WRITE_BYTES: Final = 256 * 1024
_TAIL_BYTES: Final = 512
# The end of a line, such as ` "length": 1234, "language": "en"}`.
# With no brace up to the last one, this is a member of the outermost object.
_LAST_LENGTH: Final = re.compile(rb'[, ]"length": ?(\d{1,15})(?:,[^{}]*)?\}\s*')
_TOKENIZER_HINT: Final = "--tokenizer MODEL_DIR counts the tokens instead"


@dataclasses.dataclass(frozen=True, slots=True)
class ConvertOptions:
    """The options that select records and format the output.

    ``top_n`` is how many records are chosen; with ``count_mode`` "all-lines" how many lines are looked at. Lengths are
    the records' own ``length``, or tokens when a tokenizer is given. Every second repetition runs backwards with
    ``alternate_order``. ``rounds`` questions make one conversation, in "multi-turn" (ShareGPT's form) and "openai".
    Without ``source_fields`` the question is the context of LongBench v1, or the first prompt of any other form.
    """

    inputs: tuple[Path, ...] = (Path("multi_news.jsonl"),)
    output: Path = Path("test_py_multi_news.jsonl")
    top_n: int = 64
    min_length: int = 1024
    max_length: int = 4096
    repeat: int = 2
    source_fields: tuple[str, ...] = ()
    count_mode: CountMode = "valid-only"
    alternate_order: bool = True
    output_format: OutputFormat = "multi-turn"
    rounds: int = 4


@dataclasses.dataclass(frozen=True, slots=True)
class ConversionResult:
    """Counts of a conversion. ``written`` counts questions, ``left_over`` those that did not fill a conversation."""

    selected: int
    written: int
    conversations: int | None
    left_over: int
    shortest: float
    longest: float
    skips: Skips
    notes: tuple[str, ...]


class _OutputTemplate(NamedTuple):
    """The text of an output format around its questions; ``#`` stands for the conversation's number.

    ``#`` is replaced in ``before`` only. ``after`` must not be empty: ``_QuestionWriter`` tells a whole conversation by it.
    """

    before: bytes
    between_questions: bytes
    after: bytes
    file_start: bytes = b""
    between_conversations: bytes = b""
    file_end: bytes = b""


_HUMAN: Final = b'      {\n        "from": "human",\n        "value": '
_GPT: Final = b'\n      },\n      {\n        "from": "gpt",\n        "value": " "\n      }'
_USER: Final = b'{"role": "user", "content": '
_TEMPLATES: Final = {
    "qa": _OutputTemplate(b'{"question": ', b"", b', "answer": ""}\n'),
    "multi-turn": _OutputTemplate(
        b'  {\n    "id": "id#",\n    "conversations": [\n' + _HUMAN,
        _GPT + b",\n" + _HUMAN,
        _GPT + b"\n    ]\n  }",
        file_start=b"[\n",
        between_conversations=b",\n",
        file_end=b"\n]",
    ),
    "openai": _OutputTemplate(
        b'{"id": "id#", "messages": [' + _USER,
        b'}, {"role": "assistant", "content": " "}, ' + _USER,
        b"}]}\n",
    ),
}


class _QuestionWriter:
    """Writes questions, given as JSON strings, in conversations of ``rounds``.

    ``add`` the questions of the first pass, then call ``finish`` once. The stream must be an empty, readable file.
    """

    def __init__(self, stream: BinaryIO, template: _OutputTemplate, rounds: int) -> None:
        self._stream = stream
        self._template = template
        self._rounds = rounds
        self._offsets = array.array("Q")
        self._sizes = array.array("Q")
        self._parts: list[bytes] = []
        self._questions = 0
        self._size_bytes = 0
        self._flushed_bytes = 0
        self._complete_bytes = 0  # up to the end of the last whole conversation

    def __len__(self) -> int:
        """Returns the number of questions in the first pass, without repetitions."""
        return len(self._offsets)

    def add(self, text: bytes) -> None:
        """Writes a question of the first pass and remembers its place in the file for the repetitions."""
        self._offsets.append(self._write_question(text))
        self._sizes.append(len(text))

    def finish(self, repeat: int, *, alternate: bool) -> None:
        """Writes the further passes, and cuts off a last conversation that is not complete.

        ``repeat`` includes the first pass. With ``alternate``, every second pass runs backwards.
        """
        self._flush()  # the further passes read their questions back from the file
        order = range(len(self))
        for repetition in range(1, repeat):
            backwards = alternate and repetition % 2 == 1
            for i in reversed(order) if backwards else order:
                self._write_question(os.pread(self._stream.fileno(), self._sizes[i], self._offsets[i]))
        self._flush()
        self._stream.seek(self._complete_bytes)
        self._stream.write(self._template.file_end)
        self._stream.truncate()

    def _write_question(self, text: bytes) -> int:
        """Buffers a question with the template's text around it, and returns the question's offset in the file."""
        template = self._template
        conversation, turn = divmod(self._questions, self._rounds)
        before = template.between_questions
        if not turn:
            before = template.between_conversations if conversation else template.file_start
            before += template.before.replace(b"#", b"%d" % (conversation + 1))
        after = template.after if turn + 1 == self._rounds else b""
        self._parts += (before, text, after)
        offset = self._size_bytes + len(before)
        self._questions += 1
        self._size_bytes = offset + len(text) + len(after)
        if after:
            self._complete_bytes = self._size_bytes
        if self._size_bytes - self._flushed_bytes >= _WRITE_BYTES:
            self._flush()
        return offset

    def _flush(self) -> None:
        self._stream.write(b"".join(self._parts))
        self._stream.flush()
        self._parts = []
        self._flushed_bytes = self._size_bytes


class _LengthRange:
    """The range of the lengths seen."""

    def __init__(self) -> None:
        self.shortest = math.inf
        self.longest = -math.inf

    def add(self, length: float) -> None:
        self.shortest = min(self.shortest, length)
        self.longest = max(self.longest, length)


def convert(
    options: ConvertOptions, *, encode: Encode | None = None, progress: FileProgress | None = None
) -> ConversionResult:
    """Selects questions from the inputs, writes the test set atomically, and returns the counts.

    Raises:
        WorkloadError: a file cannot be read (``dataset.*``); ``dataset.nothing-selected``,
            ``dataset.too-few-for-a-conversation``, ``dataset.would-overwrite-input``.
        StateError: the output cannot be written.
    """
    for path in options.inputs:
        if path.exists() and options.output.exists() and path.samefile(options.output):
            raise WorkloadError(
                f"the output {options.output} is one of the inputs",
                hint="name another --output",
                code="dataset.would-overwrite-input",
            )
    skips = Skips()
    input_lengths = _LengthRange()
    chosen_lengths = _LengthRange()
    rounds = 1 if options.output_format == "qa" else options.rounds
    with open_atomic(options.output, mode=PRIVATE_MODE) as stream:
        chosen = _QuestionWriter(stream, _TEMPLATES[options.output_format], rounds)
        for text, length in _select_questions(options, skips, input_lengths, encode, progress):
            chosen.add(text)
            chosen_lengths.add(length)
            if options.count_mode == "valid-only" and len(chosen) >= options.top_n:
                break
        total = len(chosen) * options.repeat
        # Inside the block, so that a refusal leaves an existing output as it is.
        _check_enough_selected(options, skips, input_lengths, len(chosen), total // rounds)
        chosen.finish(options.repeat, alternate=options.alternate_order)
    return ConversionResult(
        selected=len(chosen),
        written=total - total % rounds,
        conversations=None if options.output_format == "qa" else total // rounds,
        left_over=total % rounds,
        shortest=chosen_lengths.shortest,
        longest=chosen_lengths.longest,
        skips=skips,
        notes=tuple(_conversion_notes(options, len(chosen))),
    )


def _select_questions(
    options: ConvertOptions,
    skips: Skips,
    input_lengths: _LengthRange,
    encode: Encode | None,
    progress: FileProgress | None,
) -> Iterator[tuple[bytes, float]]:
    """Yields each question whose length is in range, as a JSON string, with that length.

    The length is the count of tokens with ``encode``, else the record's ``length``. With "all-lines", only the first
    ``top_n`` entries are read; otherwise ``top_n`` is left to the caller. Updates ``skips`` and ``input_lengths``.
    """
    dumps = import_optional("orjson", "write datasets").dumps
    lines = 0

    def reject_by_length(line: bytes, where: str) -> bool:
        """Records the ``length`` near the end of a long JSON line, and returns whether it is out of range.

        This saves parsing a long text. Returns False if no such length is found.
        """
        at = line.rfind(b'"length"', -_TAIL_BYTES)
        match = _LAST_LENGTH.fullmatch(line, at - 1) if at > _TAIL_BYTES else None
        return match is not None and not _record_and_check_length(
            int(match[1]), options, skips, input_lengths, where
        )

    reject = reject_by_length if encode is None else None
    for path in options.inputs:
        on_progress = None if progress is None else lambda size, path=path: progress(path, size)
        for where, record in read_values(
            path, skips, progress=on_progress, columns=options.source_fields, reject=reject
        ):
            if options.count_mode == "all-lines":
                lines += 1
                if lines > options.top_n:
                    return
            if record is None:
                continue
            if (
                "input_length" in record
                and not options.source_fields
                and detect_form(record) in {"mooncake", "lengths"}
            ):
                skips.add(
                    "a request of a trace has no text", where, hint="bench run and size read a trace as it is"
                )
                continue
            # A record's own length is checked before its text is built; a tokenizer's only afterwards.
            length: float | None = None
            if encode is None:
                length = _parse_length_field(record, options, skips, where)
                if length is None or not _record_and_check_length(
                    length, options, skips, input_lengths, where
                ):
                    continue
            question = _extract_question(record, options.source_fields, skips, where)
            if question is None:
                continue
            if length is None:
                assert encode is not None
                length = len(encode(question))
                if not _record_and_check_length(length, options, skips, input_lengths, where):
                    continue
            try:
                yield dumps(question), length
            except TypeError:  # half of a surrogate pair: no UTF-8 can hold it
                skips.add("the text has half a surrogate pair", where)


def _record_and_check_length(
    length: float, options: ConvertOptions, skips: Skips, input_lengths: _LengthRange, where: str
) -> bool:
    """Adds the length to ``input_lengths`` and returns whether it is in range. Counts a skip if not."""
    input_lengths.add(length)
    if options.min_length <= length <= options.max_length:
        return True
    skips.add("too short" if length < options.min_length else "too long", where)
    return False


def _parse_length_field(
    record: dict[str, Any], options: ConvertOptions, skips: Skips, where: str
) -> float | None:
    """Returns the record's ``length``: 0 if missing, ``None`` if not a number. Both cases count as skips.

    ``options`` only choose the skip's hint; the range is not checked.
    """
    if "length" not in record:
        hint = f"{_TOKENIZER_HINT}; --min-length 0 takes all" if options.min_length else ""
        skips.add("has no length, taken as 0", where, hint=hint)
        return 0
    if (length := parse_number(record["length"])) is None:
        skips.add(
            "length is not a number",
            where,
            hint=f"length is {record['length']!r:.40} here: {_TOKENIZER_HINT}",
        )
    return length


def _extract_question(
    record: dict[str, Any], fields: tuple[str, ...], skips: Skips, where: str
) -> str | None:
    """Returns the record's ``fields`` concatenated, or without ``fields`` the context or first prompt.

    Counts a skip and returns ``None`` if there is no text or the record is not a request.
    """
    if not fields:
        record = use_input_as_prompt(record)
    is_longbench_v1 = "context" in record and "choice_A" not in record
    form = None if fields or is_longbench_v1 else detect_form(record)
    if form and (reason := why_not_a_request(record)):
        skips.add(reason, where)
        return None
    if form:
        conversation = parse_conversation(record, form, 0, "ms", skips, where)
        parts = list(conversation.questions[:1]) if conversation else []
        if conversation and form == "openai" and is_one_request(record):
            parts = ["\n\n".join(turn.text for turn in conversation.turns)]
        elif conversation and (len(conversation.questions) > 1 or conversation.turns[0].role == "system"):
            skips.add("only the first question of a conversation was taken", where)
    else:
        parts = []
        for field in fields or ("context",):
            if (value := record.get(field)) is None:
                skips.add(
                    f"has no {field}", where, hint=f"--source-fields chooses among {', '.join(record):.200}"
                )
            else:
                parts.append(str(value))
    question = "".join(parts)
    if question and not question.isspace():
        return question
    if parts:
        skips.add("the text is empty", where)
    return None


def _check_enough_selected(
    options: ConvertOptions, skips: Skips, input_lengths: _LengthRange, selected: int, conversations: int
) -> None:
    """Raises ``WorkloadError`` if no record was selected, or too few to fill one conversation."""
    reasons = "; ".join(skips.lines(hints=False)) or "the input is empty"
    if not selected:
        lengths = (
            f"; lengths in the input: {input_lengths.shortest:g} to {input_lengths.longest:g}"
            if input_lengths.longest > 0
            else ""
        )
        if lengths and skips.count("too short") + skips.count("too long") > skips.total / 2:
            min_length = max(0, math.floor(input_lengths.shortest))
            max_length = math.ceil(input_lengths.longest)
            hint = f"--min-length {min_length} --max-length {max_length} takes all"
        else:
            hint = (
                skips.hint or f"name the fields or columns with the text in --source-fields, or {KNOWN_FORMS}"
            )
        raise WorkloadError(
            f"no record has a text and a length of {options.min_length} to {options.max_length}; nothing was written",
            why=reasons + lengths,
            hint=hint,
            code="dataset.nothing-selected",
        )
    if not conversations:
        raise WorkloadError(
            f"{selected} records, {options.repeat} times, do not fill one conversation of {options.rounds} rounds;"
            " nothing was written",
            why=reasons,
            hint="lower --rounds, or raise --top-n or --repeat",
            code="dataset.too-few-for-a-conversation",
        )


def _conversion_notes(options: ConvertOptions, selected: int) -> Iterator[str]:
    """Yields warnings about an unexpected output suffix and about fewer records than were asked for."""
    suffix = _SUFFIXES[options.output_format]
    if options.output.suffix != suffix:
        yield f"{options.output.name}: tools that go by the name, AISBench for one, expect {suffix} for this format"
    if options.count_mode == "valid-only" and selected < options.top_n:
        yield f"{options.top_n} records were asked for, {selected} are there"
