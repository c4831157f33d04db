"""Finds MemCache's first error in the output of a start, with its cause and remedy where they are known. Pure.

Each layer of MemCache logs an error as a failure passes through it, so only the first one says what is wrong.
"""

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from kvtierd.base.sanitize import sanitize

MAX_LINE_CHARS: Final = 600

# "2027-01-01 00:56:50.653083 ERROR [8428-8488][HYBM hybm_entity_default.cpp:1215 InitDramSegment] text"
_NATIVE_ERROR: Final = re.compile(r" ERROR (?:\[[\d-]{1,30}\]|\d{1,10} )?(\[(?:MMC|SMEM|HYBM|AccLink) .*)")
# From kvtierd's launchers, or from an engine's traceback.
_IMPORT_ERROR: Final = re.compile(
    r"(^kvtierd-\w{1,20}: .{0,300} has no usable memcache_hybrid.*"
    r"|ModuleNotFoundError: No module named 'mem(?:cache|fabric)_hybrid')"
)


class FirstMemcacheError(NamedTuple):
    """MemCache's error, without its time stamp. ``code``, ``cause`` and ``remedy`` are "" for an unknown error."""

    line: str
    code: str = ""
    cause: str = ""
    remedy: str = ""

    def describe(self) -> str:
        """Returns one line that quotes the error, with its cause and remedy if they are known."""
        quotation = f"MemCache's first error: {self.line}"
        return f"{self.cause} ({quotation}); {self.remedy}" if self.cause else quotation


class _KnownError(NamedTuple):
    pattern: str
    code: str
    cause: str
    remedy: str


# The first match counts. tests/versions provokes these errors, except for those marked as read in MemFabric's FAQ.
_KNOWN_ERRORS: Final = (
    _KnownError(
        r"does not support sdma in current environment",
        "memcache.old-driver",
        "the Ascend driver is too old for device_sdma, or the cards are no A3",
        'install driver 25.5.1 or later, or write [pool] protocol = "device_rdma"',
    ),
    _KnownError(
        r"AutoRanking failed.{0,40}ret: -400\b",
        "memcache.unequal-versions",
        "this client and the MetaService have different versions of MemCache",
        "install the same memcache-hybrid for the MetaService and in every engine's image or interpreter",
    ),
    _KnownError(
        r"HOST_SHM op type only supports DRAM shared memory",
        "memcache.placement",
        "before MemCache 1.2.1, every rank of a pool over host_shm must bring memory",
        'write [pool] placement = "engine", or install MemCache 1.3.0',
    ),
    _KnownError(
        r"Failed to load the backend extension: torch_npu",
        "memcache.torch-npu",
        "this MemCache imports torch, whose torch_npu does not load without the driver and CANN",
        'install MemCache 1.3.0, or write [meta] env = { TORCH_DEVICE_BACKEND_AUTOLOAD = "0" }',
    ),
    _KnownError(
        r"No module named 'mem(cache|fabric)_hybrid'",
        "memcache.missing",
        "MemCache is not installed in this image or interpreter",
        "run pip install memcache-hybrid memfabric-hybrid there, both with the versions of the pool's other members",
    ),
    _KnownError(
        r"check driver version failed, read version is empty",
        "memcache.no-driver",
        "MemCache cannot read the Ascend driver's version",
        "run kvtierctl doctor: /etc/ascend_install.info must lead to driver/version.info, also in a container",
    ),
    _KnownError(
        r"TsdOpen.{0,80}failed: 31\b",  # FAQ 3.1.1
        "memcache.card-in-use",
        "the card is in use",
        "stop the process that npu-smi info shows on it, or choose another card",
    ),
    _KnownError(
        r"RtGetLogicDevIdByUserDevId failed",
        "memcache.card-in-use",
        "the card is in use by another container, or hidden from this process",
        "stop that container (kvtierctl doctor names it), or choose another card",
    ),
    _KnownError(
        r"HalMemCreate (failed )?ret: ?6\b",
        "memcache.no-memory",
        "the driver has too little memory for the pool",
        "lower [pool] dram (kvtierctl plan shows this host's limit), or reboot if the memory is fragmented",
    ),
    _KnownError(
        r"Failed to alloc size.{0,120}error: ?12\b",
        "memcache.no-memory",
        "there are too few free hugepages, or too little memory, for the pool",
        "free memory or lower [pool] dram; kvtierctl hugepages shows the pages",
    ),
    _KnownError(
        r"MapLocalShm\].{0,250}(Cannot allocate memory|No space left|File too large)",
        "memcache.no-memory",
        "there is too little memory for the pool in /dev/shm or /dev/hugepages",
        "make room there, or lower [pool] dram",
    ),
    _KnownError(
        r"register host va failed, ret: ?4\b",  # FAQ 3.1.4
        "memcache.hugepages-refused",
        "the driver cannot register this kernel's hugepages",
        'write [pool] hugepages = "off", and leave no hugepages free on this host',
    ),
)


def find_start_error(lines: Iterable[str]) -> FirstMemcacheError | None:
    """Returns the first error of MemCache in a run's output, with the first cause that any of its errors shows.

    The cause may come from a later line, because MemCache also logs errors that it survives, such as a refused connection.
    """
    first = None
    for error in filter(None, map(parse_start_error, lines)):
        first = first or error
        if error.cause:
            return error._replace(line=first.line)
    return first


def parse_start_error(line: str) -> FirstMemcacheError | None:
    """Returns MemCache's error in one line of output, with cause and remedy if known; ``None`` for other lines.

    A failed import of MemCache counts too. The text is sanitized, and cut to about ``MAX_LINE_CHARS``.
    """
    if "ERROR" not in line and "_hybrid" not in line:  # every line of an engine comes here
        return None
    match = _NATIVE_ERROR.search(line) or _IMPORT_ERROR.search(line)
    if match is None:
        return None
    text = match[1].strip()
    if len(text) > MAX_LINE_CHARS:
        # After a whole word: half a secret could not be masked.
        text = text[:MAX_LINE_CHARS].rpartition(" ")[0] + " ..."
    text = sanitize(text)
    for known in _KNOWN_ERRORS:
        if re.search(known.pattern, text):
            return FirstMemcacheError(text, known.code, known.cause, known.remedy)
    return FirstMemcacheError(text)
