"""Parses the output of ``npu-smi``. Pure, and never raises on malformed text.

The layout differs by chip and release (910B, two dies on A3 with ``Phy-ID``, 310P with ``Device``, 950 without a chip
column, wider tables since 26.x), so values are found by their column headings. What is not there or is in doubt is
``None``, and a layout that is not understood is reported. "MB" in these tables is 1024 * 1024 bytes.
"""

import dataclasses
import itertools
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from kvtierd.plan.inventory import Npu, NpuProcess, Record
from kvtierd.plan.series import chip_family
from kvtierd.quantities import MIB

MAX_LINES = 10_000
MAX_NPUS = 1024

_UNKNOWN_LAYOUT = "npu-smi info has an unknown layout"
_BUS_ID = re.compile(r"[0-9A-Fa-f]{4}:[0-9A-Fa-f]{2}:[0-9A-Fa-f]{2}\.[0-7]")

# A heading ends with its unit or at two blanks, so "NPU Util(%)" is one heading and has nothing to do with "NPU".
_HEADING: Final = re.compile(r"[^\s()]+(?: [^\s()]+)*(?: ?\([^()]*\))?")
# Narrow tables set these apart by a single blank.
_NARROW_HEADINGS: Final = re.compile(r"(NPU ID|NPU|Chip) (Name|Chip|Phy-ID|Device)")
# "63503/ 65536" and "0    / 0" are one value each.
_VALUE: Final = re.compile(r"[^\s/]+(?:\s*/\s*[^\s/]+)*")
# A card that does not answer has "NA" in place of its numbers.
_FIGURE: Final = re.compile(r"\s*(?:\d|N/?A\b|-)")


class _LayoutError(Exception):
    """Says why the table of NPUs cannot be read."""


class NpuReport(Record):
    """The parsed output of ``npu-smi info``. ``problems`` are messages for the operator."""

    version: str | None = None
    npus: tuple[Npu, ...] = ()
    processes: tuple[NpuProcess, ...] = ()
    problems: tuple[str, ...] = ()


class ChipMapping(Record):
    """One row of ``npu-smi info -m``: the logic id is what ASCEND_RT_VISIBLE_DEVICES counts."""

    card: int
    chip: int
    logic_id: int | None = None
    phy_id: int | None = None
    name: str = ""


def parse_info(text: str) -> NpuReport:
    """Parses the output of ``npu-smi info`` into its version, dies, processes and problems.

    An unknown layout gives a problem and no dies. If the processes cannot all be read, no die has ``hbm_used_bytes``.

    ``Npu.device`` is the ``Phy-ID`` or ``Device`` column where there is one, else the position in the table
    (card numbers may have gaps); ``apply_mapping`` puts in the driver's own numbers.
    """
    lines = text.splitlines()
    problems = []
    if len(lines) > MAX_LINES:
        problems.append(f"npu-smi printed {len(lines)} lines; only the first {MAX_LINES} were read")
        lines = lines[:MAX_LINES]
    title = re.search(r"\| *npu-smi +(\S+)", text)
    version = title[1] if title else None
    tables = split_tables(lines)
    npu_tables = [table for table in tables if "health" in table.headings()] or tables[:1]
    try:
        npus = _parse_npu_tables(npu_tables, problems)
    except _LayoutError as error:
        # Dies are numbered by their position, so without one row the others' numbers are in doubt too.
        return NpuReport(version=version, problems=(*problems, f"{_UNKNOWN_LAYOUT}: {error}"))
    if not npus:
        problems.append(f"npu-smi printed no table of NPUs: {_quote_beginning(text)}")
        return NpuReport(version=version, problems=tuple(problems))
    if without_hbm := [str(npu.card) for npu in npus if chip_family(npu.name) and not npu.hbm_total_bytes]:
        cards = ", ".join(dict.fromkeys(without_hbm))
        problems.append(
            f"npu-smi info gives no HBM-Usage(MB) for card {cards}, so that memory is not checked"
        )
    processes, are_all = _parse_process_tables([table for table in tables if table not in npu_tables], npus)
    if not are_all:
        problems.append(
            f"{_UNKNOWN_LAYOUT}: its list of processes cannot be read in full, so the NPUs' memory is not checked"
        )
        # Else the memory of a running engine would look like a leftover, for which the advice is to reset the card.
        npus = tuple(npu.model_copy(update={"hbm_used_bytes": None}) for npu in npus)
    return NpuReport(version=version, npus=npus, processes=processes, problems=tuple(problems))


def parse_mapping(text: str) -> tuple[ChipMapping, ...]:
    """Parses ``npu-smi info -m`` into the logic id of each card and chip, without management chips (Mcu).

    A row with neither a logic nor a physical id is dropped. The result is empty if a row does not fit the header.
    """
    header: list[str] = []
    rows: list[ChipMapping] = []
    for line in text.splitlines()[:MAX_LINES]:
        fields = re.split(r"\s{2,}|\t+", line.strip())
        names = [normalise_heading(field) for field in fields]
        if "npuid" in names:
            header = names
            continue
        values = dict(zip(header, fields, strict=False))
        name = values.get("chipname", "")
        card = _parse_unsigned(values.get("npuid"))
        if card is None or "mcu" in names or len(rows) >= MAX_NPUS:
            continue
        if len(fields) != len(header):  # any value may be another column's
            return ()
        logic_id = _parse_unsigned(values.get("chiplogicid"))
        phy_id = _parse_unsigned(values.get("chipphyid"))
        if logic_id is None and phy_id is None:
            continue
        chip = _parse_unsigned(values.get("chipid")) or 0
        rows.append(ChipMapping(card=card, chip=chip, logic_id=logic_id, phy_id=phy_id, name=name))
    return tuple(rows)


def parse_list(text: str) -> tuple[Npu, ...]:
    """Parses ``npu-smi info -l`` into dies, in the order printed. It is the last resort, with only card and chip."""
    chip_counts: dict[int, int] = {}
    card = None
    for line in text.splitlines()[:MAX_LINES]:
        label, _, value = line.partition(":")
        number = _parse_unsigned(value.strip())
        if normalise_heading(label) == "npuid" and number is not None:
            card = number
            chip_counts[card] = 1
        elif normalise_heading(label) == "chipcount" and number is not None and card is not None:
            chip_counts[card] = number
    dies = ((card, chip) for card, count in chip_counts.items() for chip in range(count))
    return tuple(
        Npu(device=index, card=card, chip=chip)
        for index, (card, chip) in enumerate(itertools.islice(dies, MAX_NPUS))
    )


def apply_mapping(npus: Iterable[Npu], mapping: Iterable[ChipMapping]) -> tuple[Npu, ...]:
    """Returns the dies with the mapping's physical and logic ids; logic ids for all or none, so that none repeats."""
    rows = tuple(mapping)
    phy_ids = {(row.card, row.chip): row.phy_id for row in rows if row.phy_id is not None}
    dies = tuple(
        npu.model_copy(update={"physical_id": phy_ids.get((npu.card, npu.chip), npu.physical_id)})
        for npu in npus
    )
    logic_ids = {(row.card, row.chip): row.logic_id for row in rows if row.logic_id is not None}
    wanted = [logic_ids.get((npu.card, npu.chip)) for npu in dies]
    if None in wanted or len(set(wanted)) != len(dies):
        return dies
    return tuple(npu.model_copy(update={"device": device}) for npu, device in zip(dies, wanted, strict=True))


def npus_from_mapping(mapping: Iterable[ChipMapping]) -> tuple[Npu, ...]:
    """Returns dies without health or memory from ``npu-smi info -m`` alone, for when the main table is missing."""
    return tuple(
        Npu(
            # A 950 prints no logic id, and its physical ids are in another order.
            device=index if row.logic_id is None else row.logic_id,
            card=row.card,
            chip=row.chip,
            physical_id=row.phy_id,
            name=row.name.replace(" ", ""),
        )
        for index, row in enumerate(mapping)
    )


def _parse_npu_tables(tables: Sequence[SmiTable], problems: list[str]) -> tuple[Npu, ...]:
    """Returns the tables' first ``MAX_NPUS`` dies, and adds a problem if there are more. Raises ``_LayoutError``.

    If device numbers repeat, all dies are numbered by position.
    """
    entries: list[dict[str, str]] = []
    for table in tables:
        if not _has_columns(table, "name", "health"):
            header = " ".join(cell for row in table.header for cell in row)
            raise _LayoutError(f"NPU, Name and Health must each be one column of {_quote_beginning(header)}")
        entries += table.entries()
    if len(entries) > MAX_NPUS:
        problems.append(f"npu-smi lists more than {MAX_NPUS} dies; the rest was not read")
    npus = [_parse_npu_entry(entry, position) for position, entry in enumerate(entries[:MAX_NPUS])]
    if len({(npu.card, npu.chip) for npu in npus}) != len(npus):
        raise _LayoutError("no column Chip tells the dies of one card apart")
    if len({npu.device for npu in npus}) != len(npus):  # 310P numbers its devices per card on some releases
        npus = [npu.model_copy(update={"device": index}) for index, npu in enumerate(npus)]
    return tuple(npus)


def _parse_npu_entry(entry: dict[str, str], position: int) -> Npu:
    """Returns the entry's die; ``position`` is its device number if no column has one.

    Raises ``_LayoutError`` if the card's number is missing, or the health is not a word.
    """
    card = _number_in_column(entry, "npu", "npuid")
    health = _none_if_placeholder(entry.get("health"))
    if card is None or (health is not None and not health.isalpha()):
        raise _LayoutError(f"entry {position + 1} does not fit the headings NPU and Health")
    device = _number_in_column(entry, "phyid", "device")
    used_bytes, total_bytes = _parse_memory_usage(entry.get("hbmusage(mb)"))
    bus_id = entry.get("busid", "")
    return Npu(
        device=position if device is None else device,
        card=card,
        chip=_number_in_column(entry, "chip", "chipid") or 0,
        physical_id=_number_in_column(entry, "phyid"),
        name=entry.get("name", ""),
        health=health,
        bus_id=bus_id.upper() if _BUS_ID.fullmatch(bus_id) else None,
        hbm_total_bytes=total_bytes,
        hbm_used_bytes=used_bytes,
    )


def _parse_process_tables(
    tables: Sequence[SmiTable], npus: Sequence[Npu]
) -> tuple[tuple[NpuProcess, ...], bool]:
    """Returns the processes that can be read, and whether they are all that are listed, each with its memory.

    ``npus`` only tell whether cards have several dies, so that each process needs a chip number.
    """
    process_tables = [table for table in tables if _has_columns(table, "processid")]
    if not process_tables:  # old releases print none
        return (), not any(table.rows for table in tables)
    needs_chip = any(npu.chip for npu in npus)
    listed = [
        _parse_process_entry(entry, needs_chip=needs_chip)
        for table in process_tables
        for entry in table.entries()
    ]
    are_all = all(process is not None and process.memory_bytes is not None for process in listed)
    return tuple(process for process in listed if process is not None), are_all


def _parse_process_entry(entry: dict[str, str], *, needs_chip: bool) -> NpuProcess | None:
    """Returns the entry's process; ``None`` without a card or pid, or without a chip if ``needs_chip``."""
    card = _number_in_column(entry, "npu", "npuid")
    chip = _number_in_column(entry, "chip", "chipid")
    pid = _number_in_column(entry, "processid")
    if card is None or pid is None or (needs_chip and chip is None):
        return None
    memory_mb = _number_in_column(entry, "processmemory(mb)")
    return NpuProcess(
        card=card,
        chip=chip or 0,
        pid=pid,
        name=entry.get("processname", ""),
        memory_bytes=None if memory_mb is None else memory_mb * MIB,
        pid_in_container=_number_in_column(entry, "processidincontainer"),
    )


def _has_columns(table: SmiTable, *names: str) -> bool:
    """Returns whether the table has exactly one column for the card's number, and one for each of these names."""
    headings = table.headings()
    card_columns = headings.count("npu") + headings.count("npuid")
    return card_columns == 1 and all(headings.count(name) == 1 for name in names)


def _parse_memory_usage(text: str | None) -> tuple[int | None, int | None]:
    """Parses ``3401/65536`` in MB into (used, total) bytes; ``None``s if it is malformed or the total is 0.

    A total of 0 means that the chip has none of this memory.
    """
    match = re.fullmatch(r"(\d{1,9})\s*/\s*(\d{1,9})", text or "")
    if not match or int(match[2]) == 0:
        return None, None
    return int(match[1]) * MIB, int(match[2]) * MIB


def _number_in_column(entry: dict[str, str], *headings: str) -> int | None:
    """Returns the number below the first of these headings that the entry has, or ``None``."""
    return next((_parse_unsigned(entry[heading]) for heading in headings if heading in entry), None)


def _parse_unsigned(text: str | None) -> int | None:
    """Returns the number if the text is one to nine digits, else ``None``."""
    return int(text) if text is not None and re.fullmatch(r"[0-9]{1,9}", text) else None


def _none_if_placeholder(text: str | None) -> str | None:
    return None if text is None or text.upper() in ("NA", "N/A", "-", "") else text


def _quote_beginning(text: str) -> str:
    """Returns the text's first 160 characters, quoted on one line for a message, or "nothing at all"."""
    words = " ".join(itertools.chain.from_iterable(line.split() for line in text.splitlines()[:20]))
    return repr(words[:160]) if words else "nothing at all"


# -- Splits the boxed tables of ``npu-smi info`` into values by column heading.
#
# A cell may hold several columns, and an entry has as many rows as its table's header::
#
#     | NPU   Name    | Health       | Power(W)    Temp(C)       |
#     | Chip  Phy-ID  | Bus-Id       | NPU Util(%) HBM-Usage(MB) |


@dataclasses.dataclass(slots=True)
class SmiTable:
    """The cells of each row of one table, with their blanks."""

    header: list[list[str]] = dataclasses.field(default_factory=list)
    rows: list[list[str]] = dataclasses.field(default_factory=list)

    def headings(self) -> list[str]:
        """Returns all column headings, normalised by ``normalise_heading``."""
        return [name for row in self.header for cell in row for name in _headings_by_offset(cell).values()]

    def entries(self) -> Iterator[dict[str, str]]:
        """Yields the values of each entry by heading. A value whose column is in doubt is left out."""
        height = len(self.header)
        for first in range(0, len(self.rows), height):
            values: dict[str, str] = {}
            for header_row, row in zip(self.header, self.rows[first : first + height], strict=False):
                values |= _row_values_by_heading(header_row, row)
            yield values


def split_tables(lines: Iterable[str]) -> list[SmiTable]:
    """Returns the tables in these lines, without the title row and the rows that say "No running process".

    A header is a run of rows with several cells, none of which begins with a figure.
    """
    tables: list[SmiTable] = []
    in_header = False
    for line in map(str.strip, lines):
        if not line.startswith("|"):
            in_header = False
            continue
        cells = line.removeprefix("|").removesuffix("|").split("|")
        if cells[0].strip().lower().startswith(("npu-smi", "no running process")):
            continue
        is_header = len(cells) > 1 and not any(_FIGURE.match(cell) for cell in cells)
        if is_header and not in_header:
            tables.append(SmiTable([cells]))
        elif is_header:
            tables[-1].header.append(cells)
        elif tables:
            tables[-1].rows.append(cells)
        in_header = is_header
    return tables


def normalise_heading(heading: str) -> str:
    """Returns the heading in lower case without blanks, hyphens or underscores, as in ``hbmusage(mb)``."""
    return re.sub(r"[\s_-]", "", heading.lower())


def _headings_by_offset(cell: str) -> dict[int, str]:
    """Returns the normalised headings in one cell, by the offset at which each begins."""
    headings = {}
    for heading in _HEADING.finditer(cell):
        if pair := _NARROW_HEADINGS.fullmatch(cell, heading.start(), heading.end()):
            headings[pair.start(1)] = normalise_heading(pair[1])
            headings[pair.start(2)] = normalise_heading(pair[2])
        else:
            headings[heading.start()] = normalise_heading(heading[0])
    return headings


def _row_values_by_heading(header_row: list[str], row: list[str]) -> dict[str, str]:
    """Returns the row's values by heading; none if the cells do not match the header's. A process name may hold "|"."""
    titles = [normalise_heading(cell) for cell in header_row]
    extra_cells = len(row) - len(header_row)
    if extra_cells > 0 and "processname" in titles:  # a process may have "|" in its name
        start = titles.index("processname")
        end = start + extra_cells + 1
        row = [*row[:start], "|".join(row[start:end]), *row[end:]]
    values: dict[str, str] = {}
    if len(row) == len(header_row):
        for header_cell, cell in zip(header_row, row, strict=True):
            values |= _cell_values_by_heading(_headings_by_offset(header_cell), cell)
    return values


def _cell_values_by_heading(headings: dict[int, str], cell: str) -> dict[str, str]:
    """Returns the cell's values by heading; ``headings`` are keyed by their offset in the cell.

    With too few or too many values, only those that begin right below a heading are kept.
    """
    names = list(headings.values())
    ends_with_name = bool(names) and names[-1].endswith("name")  # of a chip or process: it may hold blanks
    values = cell.strip().split(maxsplit=len(names) - 1) if ends_with_name else _VALUE.findall(cell)
    if len(values) == len(names):
        return dict(zip(names, values, strict=True))
    # With a value too few or too many, only one that begins right below its heading is certain.
    return {headings[value.start()]: value[0] for value in _VALUE.finditer(cell) if value.start() in headings}
