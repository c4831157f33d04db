"""Generates a small dataset in LongBench's format from a bundled text."""

import hashlib
import json
import random
import re
from importlib import resources
from pathlib import Path

from kvtierd.base.files import mode_for_output, open_atomic

SOURCE_TEXT_FILE = "alice_in_wonderland.txt"


def write_sample(output: Path, *, records: int, shortest: int, longest: int, seed: int) -> None:
    """Writes ``records`` of ``shortest`` to ``longest`` words; the same seed gives the same bytes.

    Fields as in LongBench: input, context, answers, length (words), dataset, language, all_classes, _id. Each context
    begins with its own number and is put together from sentences at random, so no two share a prefix.

    Raises:
        StateError: the output cannot be written.
    """
    text = resources.files("kvtierd.data").joinpath(SOURCE_TEXT_FILE).read_text(encoding="utf-8")
    sentences = [" ".join(s.split()) for s in re.split(r"(?<=[.!?])\s+", text) if len(s.split()) > 3]
    rng = random.Random(seed)
    with open_atomic(output, mode=mode_for_output(output)) as stream:
        for number in range(records):
            wanted = rng.randint(shortest, longest)
            words = [f"Document {number + 1} of sample {seed}."]
            count = len(words[0].split())
            while count < wanted:
                sentence = rng.choice(sentences)
                words.append(sentence)
                count += len(sentence.split())
            context = " ".join(" ".join(words).split()[:wanted])
            record = {
                "input": "",
                "context": context,
                "answers": [rng.choice(sentences)],
                "length": len(context.split()),
                "dataset": "kvtierd_sample",
                "language": "en",
                "all_classes": None,
                "_id": hashlib.sha256(context.encode()).hexdigest()[:48],
            }
            stream.write(json.dumps(record, ensure_ascii=False).encode() + b"\n")
