"""Parses the output of ``npu-smi``. Pure, and never raises on malformed text.

The layout differs by chip and release (910B, two dies on A3 with ``Phy-ID``, 310P with ``Device``, 950 without a chip
column, wider tables since 26.x), so values are found by their column headings. What is not there or is in doubt is
``None``, and a layout that is not understood is reported. "MB" in these tables is 1024 * 1024 bytes.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterable, Sequence

from kvtierd.host.npu_smi_tables import SmiTable, fold, split_tables
from kvtierd.plan.inventory import Npu, NpuProcess, Record
from kvtierd.plan.series import chip_family
from kvtierd.quantities import MIB

MAX_LINES = 10_000
MAX_NPUS = 1024

_UNKNOWN_LAYOUT = "npu-smi info has an unknown layout"
_BUS_ID = re.compile(r"[0-9A-Fa-f]{4}:[0-9A-Fa-f]{2}:[0-9A-Fa-f]{2}\.[0-7]")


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
    """The tables of ``npu-smi info``.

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
        npus = _npus(npu_tables, problems)
    except _LayoutError as error:
        # Dies are numbered by their position, so without one row the others' numbers are in doubt too.
        return NpuReport(version=version, problems=(*problems, f"{_UNKNOWN_LAYOUT}: {error}"))
    if not npus:
        problems.append(f"npu-smi printed no table of NPUs: {_first_words(text)}")
        return NpuReport(version=version, problems=tuple(problems))
    if without_hbm := [str(npu.card) for npu in npus if chip_family(npu.name) and not npu.hbm_total_bytes]:
        cards = ", ".join(dict.fromkeys(without_hbm))
        problems.append(
            f"npu-smi info gives no HBM-Usage(MB) for card {cards}, so that memory is not checked"
        )
    processes, are_all = _processes([table for table in tables if table not in npu_tables], npus)
    if not are_all:
        problems.append(
            f"{_UNKNOWN_LAYOUT}: its list of processes cannot be read in full, so the NPUs' memory is not checked"
        )
        # Else the memory of a running engine would look like a leftover, for which the advice is to reset the card.
        npus = tuple(npu.model_copy(update={"hbm_used_bytes": None}) for npu in npus)
    return NpuReport(version=version, npus=npus, processes=processes, problems=tuple(problems))


def parse_mapping(text: str) -> tuple[ChipMapping, ...]:
    """``npu-smi info -m``: which card and chip is which logic id. Rows of management chips (Mcu) are left out."""
    header: list[str] = []
    rows: list[ChipMapping] = []
    for line in text.splitlines()[:MAX_LINES]:
        fields = re.split(r"\s{2,}|\t+", line.strip())
        names = [fold(field) for field in fields]
        if "npuid" in names:
            header = names
            continue
        values = dict(zip(header, fields, strict=False))
        name = values.get("chipname", "")
        card = _integer(values.get("npuid"))
        if card is None or "mcu" in names or len(rows) >= MAX_NPUS:
            continue
        if len(fields) != len(header):  # any value may be another column's
            return ()
        logic_id = _integer(values.get("chiplogicid"))
        phy_id = _integer(values.get("chipphyid"))
        if logic_id is None and phy_id is None:
            continue
        chip = _integer(values.get("chipid")) or 0
        rows.append(ChipMapping(card=card, chip=chip, logic_id=logic_id, phy_id=phy_id, name=name))
    return tuple(rows)


def parse_list(text: str) -> tuple[Npu, ...]:
    """``npu-smi info -l``: the dies of each card, in the order printed. The last resort: it has nothing else."""
    chip_counts: dict[int, int] = {}
    card = None
    for line in text.splitlines()[:MAX_LINES]:
        label, _, value = line.partition(":")
        number = _integer(value.strip())
        if fold(label) == "npuid" and number is not None:
            card = number
            chip_counts[card] = 1
        elif fold(label) == "chipcount" and number is not None and card is not None:
            chip_counts[card] = number
    dies = ((card, chip) for card, count in chip_counts.items() for chip in range(count))
    return tuple(
        Npu(device=index, card=card, chip=chip)
        for index, (card, chip) in enumerate(itertools.islice(dies, MAX_NPUS))
    )


def apply_mapping(npus: Iterable[Npu], mapping: Iterable[ChipMapping]) -> tuple[Npu, ...]:
    """The dies with the driver's logic ids where the mapping has them; all or none, so that no id comes twice."""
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


def from_mapping(mapping: Iterable[ChipMapping]) -> tuple[Npu, ...]:
    """Dies from ``-m`` alone, when the main table is unavailable: no health, no memory."""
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


def _npus(tables: Sequence[SmiTable], problems: list[str]) -> tuple[Npu, ...]:
    entries: list[dict[str, str]] = []
    for table in tables:
        if not _has_columns(table, "name", "health"):
            header = " ".join(cell for row in table.header for cell in row)
            raise _LayoutError(f"NPU, Name and Health must each be one column of {_first_words(header)}")
        entries += table.entries()
    if len(entries) > MAX_NPUS:
        problems.append(f"npu-smi lists more than {MAX_NPUS} dies; the rest was not read")
    npus = [_npu(entry, position) for position, entry in enumerate(entries[:MAX_NPUS])]
    if len({(npu.card, npu.chip) for npu in npus}) != len(npus):
        raise _LayoutError("no column Chip tells the dies of one card apart")
    if len({npu.device for npu in npus}) != len(npus):  # 310P numbers its devices per card on some releases
        npus = [npu.model_copy(update={"device": index}) for index, npu in enumerate(npus)]
    return tuple(npus)


def _npu(entry: dict[str, str], position: int) -> Npu:
    card = _number(entry, "npu", "npuid")
    health = _known(entry.get("health"))
    if card is None or (health is not None and not health.isalpha()):
        raise _LayoutError(f"entry {position + 1} does not fit the headings NPU and Health")
    device = _number(entry, "phyid", "device")
    used_bytes, total_bytes = _usage(entry.get("hbmusage(mb)"))
    bus_id = entry.get("busid", "")
    return Npu(
        device=position if device is None else device,
        card=card,
        chip=_number(entry, "chip", "chipid") or 0,
        physical_id=_number(entry, "phyid"),
        name=entry.get("name", ""),
        health=health,
        bus_id=bus_id.upper() if _BUS_ID.fullmatch(bus_id) else None,
        hbm_total_bytes=total_bytes,
        hbm_used_bytes=used_bytes,
    )


def _processes(tables: Sequence[SmiTable], npus: Sequence[Npu]) -> tuple[tuple[NpuProcess, ...], bool]:
    """The processes that can be read, and whether they are all that are listed, each with its memory."""
    process_tables = [table for table in tables if _has_columns(table, "processid")]
    if not process_tables:  # old releases print none
        return (), not any(table.rows for table in tables)
    needs_chip = any(npu.chip for npu in npus)
    listed = [_process(entry, needs_chip=needs_chip) for table in process_tables for entry in table.entries()]
    are_all = all(process is not None and process.memory_bytes is not None for process in listed)
    return tuple(process for process in listed if process is not None), are_all


def _process(entry: dict[str, str], *, needs_chip: bool) -> NpuProcess | None:
    card = _number(entry, "npu", "npuid")
    chip = _number(entry, "chip", "chipid")
    pid = _number(entry, "processid")
    if card is None or pid is None or (needs_chip and chip is None):
        return None
    memory_mb = _number(entry, "processmemory(mb)")
    return NpuProcess(
        card=card,
        chip=chip or 0,
        pid=pid,
        name=entry.get("processname", ""),
        memory_bytes=None if memory_mb is None else memory_mb * MIB,
        pid_in_container=_number(entry, "processidincontainer"),
    )


def _has_columns(table: SmiTable, *names: str) -> bool:
    """Whether the table has exactly one column for the card's number, and one for each of these names."""
    headings = table.headings()
    card_columns = headings.count("npu") + headings.count("npuid")
    return card_columns == 1 and all(headings.count(name) == 1 for name in names)


def _usage(text: str | None) -> tuple[int | None, int | None]:
    """``3401/65536`` in MB as bytes (used, total). A total of 0 means that the chip has none of this memory."""
    match = re.fullmatch(r"(\d{1,9})\s*/\s*(\d{1,9})", text or "")
    if not match or int(match[2]) == 0:
        return None, None
    return int(match[1]) * MIB, int(match[2]) * MIB


def _number(entry: dict[str, str], *headings: str) -> int | None:
    """The number below the first of these headings that the entry has."""
    return next((_integer(entry[heading]) for heading in headings if heading in entry), None)


def _integer(text: str | None) -> int | None:
    return int(text) if text is not None and re.fullmatch(r"[0-9]{1,9}", text) else None


def _known(text: str | None) -> str | None:
    return None if text is None or text.upper() in ("NA", "N/A", "-", "") else text


def _first_words(text: str) -> str:
    words = " ".join(itertools.chain.from_iterable(line.split() for line in text.splitlines()[:20]))
    return repr(words[:160]) if words else "nothing at all"
