"""The prompts of a verification."""

import functools
import random
import re
from importlib import resources
from typing import Final

SOURCE_TEXT_FILE: Final = "alice_in_wonderland.txt"
# With the beginning, which a prompt quotes itself, they meet each of up to eight blocks.
_QUOTED_SHARES: Final = (0.16, 0.27, 0.38, 0.49, 0.6, 0.71, 0.82, 0.93)
_REPEATED_WORDS: Final = 6
_SEEDS_PER_PROMPT: Final = 2**32


def random_prompt(seed: int, length: int) -> str:
    """Returns ``length`` characters of random words with a unique beginning. The same seed gives the same prompt.

    It ends as it begins. A trained model then goes on to copy the beginning, which it has only in its cached blocks.
    After other random words it would answer much the same with any blocks.
    """
    rng = random.Random(seed)
    drawn = [f"{seed:x}"]
    size = len(drawn[0])
    while size < length:
        drawn.append(rng.choice(_list_words()))
        size += len(drawn[-1]) + 1
    ending = " " + " ".join(drawn[1 : 1 + _REPEATED_WORDS])
    return " ".join(drawn)[: length - len(ending)] + ending


def list_questions(prompt: str) -> list[str]:
    """Returns prompts that begin with this one, and each end with words from a further place in it.

    A trained model copies on from that place, so together they depend on every part, and each hit costs few tokens.
    """
    words = prompt.split()
    starts = (int(share * len(words)) for share in _QUOTED_SHARES)
    return [" ".join([prompt, *words[start : start + _REPEATED_WORDS]]) for start in starts]


def nth_seed(seed: int, number: int) -> int:
    """Returns the seed of a further prompt, which no user's choice of a seed is likely to meet."""
    return seed + number * _SEEDS_PER_PROMPT


@functools.cache
def _list_words() -> list[str]:
    text = resources.files("kvtierd.data").joinpath(SOURCE_TEXT_FILE).read_text(encoding="utf-8")
    # Sorted, because the order of a set differs between processes and the seed has to give the same prompt.
    return sorted(set(re.findall(r"[a-z]{3,}", text)))
