"""The requests of a simulation: generated, or read from a trace."""

import dataclasses
import itertools
import json
import random
from collections.abc import Hashable, Iterable, Sequence
from pathlib import Path
from typing import Final, Literal

from kvtierd.gateway.relay.choice import BLOCK_BYTES, FIRST_BLOCK_ENDS, TOKEN_BYTES, Blocks

Half = Literal["first", "second"]

MOONCAKE_BLOCK_TOKENS: Final = 512
MOONCAKE_TICK_SECONDS: Final = 3.0  # its clock is so coarse that requests would come in bursts
AGENT_BLOCK_TOKENS: Final = 2048
MAX_TURNS: Final = 60
MAX_PROMPT_TOKENS: Final = 200_000
MAX_OUTPUT_TOKENS: Final = 4000
MAX_PAUSE_SECONDS: Final = 60.0


@dataclasses.dataclass(frozen=True, slots=True)
class Turn:
    """One request.

    Attributes:
        prefixes: For each whole block of the prompt, a number that stands for the prompt up to its end.
        blocks: The prompt as the gateway has hashed it.
        pause_seconds: Since the end of the session's previous answer.
    """

    prompt_tokens: int
    output_tokens: int
    prefixes: Sequence[int]
    blocks: Blocks
    pause_seconds: float = 0.0


@dataclasses.dataclass(frozen=True, slots=True)
class Session:
    """Requests that each wait for the one before. A simulation stretches ``start`` to its load."""

    start: float
    turns: Sequence[Turn]


@dataclasses.dataclass(frozen=True, slots=True)
class Traffic:
    name: str
    block_tokens: int
    sessions: Sequence[Session]

    @property
    def has_agents(self) -> bool:
        return any(len(session.turns) > 1 for session in self.sessions)


class TurnMaker:
    """Gives equal beginnings of prompts equal numbers."""

    def __init__(self, block_tokens: int) -> None:
        self._block_tokens = block_tokens
        self._prefixes: dict[tuple[int, Hashable], int] = {}
        self._tails = itertools.count(-1, -1)

    def make(
        self, contents: Iterable[Hashable], prompt_tokens: int, output_tokens: int, pause_seconds: float = 0.0
    ) -> Turn:
        """``contents`` names what is in each block. The rest after the last whole block is always new."""
        prefixes = []
        prefix = -1
        for content in itertools.islice(contents, prompt_tokens // self._block_tokens):
            prefix = self._prefixes.setdefault((prefix, content), len(self._prefixes))
            prefixes.append(prefix)
        blocks = self._shape_blocks(prefixes, prompt_tokens)
        return Turn(prompt_tokens, max(output_tokens, 1), prefixes, blocks, pause_seconds)

    def _shape_blocks(self, prefixes: Sequence[int], prompt_tokens: int) -> Blocks:
        step_tokens = BLOCK_BYTES // TOKEN_BYTES
        first_ends = [end // TOKEN_BYTES for end in FIRST_BLOCK_ENDS if end // TOKEN_BYTES < prompt_tokens]
        ends = [*first_ends, *range(step_tokens, prompt_tokens, step_tokens), prompt_tokens]
        owners = [*prefixes, next(self._tails)]
        hashes = [hash((owners[min((end - 1) // self._block_tokens, len(prefixes))], end)) for end in ends]
        return Blocks(hashes, ends, prompt_tokens)


def generate(requests: int, seed: int = 1) -> Traffic:
    """Returns dialogues under a few system prompts. Most begin with a short text, and some with a long document."""
    rng = random.Random(seed)
    maker = TurnMaker(MOONCAKE_BLOCK_TOKENS)
    sessions: list[Session] = []
    while len(sessions) < requests:
        dialogue = len(sessions)
        contents: list[Hashable] = [("system", rng.randrange(4))] * 2
        start = rng.random()
        new_blocks = min(int(rng.lognormvariate(2, 1.3)), 200)
        for _ in range(1 + min(int(rng.expovariate(0.7)), 10)):
            contents += [dialogue] * new_blocks
            prompt_tokens = len(contents) * MOONCAKE_BLOCK_TOKENS + rng.randrange(1, MOONCAKE_BLOCK_TOKENS)
            sessions.append(Session(start % 1, [maker.make(contents, prompt_tokens, rng.randrange(20, 700))]))
            start += rng.uniform(100, 600) / requests
            new_blocks = rng.randrange(1, 5)
    sessions.sort(key=lambda session: session.start)
    return Traffic("generated", MOONCAKE_BLOCK_TOKENS, sessions[:requests])


def read_mooncake(file: Path, requests: int | None = None) -> Traffic:
    """Reads the first lines of a trace with ``timestamp``, ``input_length``, ``output_length`` and ``hash_ids``."""
    rng = random.Random(1)
    maker = TurnMaker(MOONCAKE_BLOCK_TOKENS)
    sessions = []
    with file.open() as lines:
        for row in map(json.loads, itertools.islice(lines, requests)):
            start = row["timestamp"] / 1000 + rng.uniform(0, MOONCAKE_TICK_SECONDS)
            turn = maker.make(row["hash_ids"], row["input_length"], row["output_length"])
            sessions.append(Session(start, [turn]))
    return Traffic(file.stem, MOONCAKE_BLOCK_TOKENS, sessions)


def read_agents(directory: Path, requests: int | None = None, half: Half | None = None) -> Traffic:
    """Reads sessions of kv-cache-tester, one in each file, until they have so many requests."""
    files = sorted(directory.glob("*.json"))
    middle = len(files) // 2
    files = {None: files, "first": files[:middle], "second": files[middle:]}[half]
    rng = random.Random(1)
    maker = TurnMaker(AGENT_BLOCK_TOKENS)
    sessions = []
    count = 0
    for file in files:
        if turns := _read_agent(file, maker):
            sessions.append(Session(rng.random(), turns))
        count += len(turns)
        if requests is not None and count >= requests:
            break
    name = f"{directory.name}, {half} half" if half else directory.name
    return Traffic(name, AGENT_BLOCK_TOKENS, sessions)


def _read_agent(file: Path, maker: TurnMaker) -> list[Turn]:
    """A file's ids mean nothing in another. So tools of one length are taken to be the same tools."""
    session = json.loads(file.read_bytes())
    ids_per_block = AGENT_BLOCK_TOKENS // session["block_size"]
    tools = [("tools", session["tool_tokens"])] * (session["tool_tokens"] // AGENT_BLOCK_TOKENS)
    rows = [row for row in session["requests"] if row.get("hash_ids") and row["in"] <= MAX_PROMPT_TOKENS]
    turns = []
    for row in rows[:MAX_TURNS]:
        ids = row["hash_ids"]
        contents: list[Hashable] = [(file.name, last) for last in ids[ids_per_block - 1 :: ids_per_block]]
        begins_with_tools = ids[0] == 1
        if begins_with_tools:
            contents[: len(tools)] = tools
        pause_seconds = min(row.get("think_time") or 0, MAX_PAUSE_SECONDS)
        turns.append(maker.make(contents, row["in"], min(row["out"], MAX_OUTPUT_TOKENS), pause_seconds))
    return turns
