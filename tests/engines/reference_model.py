"""Computes what a model must answer, with transformers and without any cache.

As a script it runs in an engine's interpreter and answers one line of JSON with another.
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

# Sums of float32 in another order differ by a tenth of this at most; a wrong block changes a hundred times as much.
LOGPROB_TOLERANCE = 0.001


class Reference:
    """The script, kept running. It judges the answers of the engines."""

    def __init__(self, python: Path) -> None:
        self._process = subprocess.Popen(
            [python, "-P", __file__], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        self._known: dict[str, list[list[float]]] = {}

    def agrees(
        self,
        model: Path,
        prompt: Sequence[int],
        tokens: Sequence[int],
        logprobs: Sequence[float],
        tolerance: float = LOGPROB_TOLERANCE,
    ) -> bool:
        """Whether each token is the most probable one after those before it, and has this log-probability."""
        return all(
            abs(told - computed) <= tolerance and best - computed <= tolerance
            for told, (computed, best) in zip(logprobs, self.score(model, prompt, tokens), strict=True)
        )

    def score(self, model: Path, prompt: Sequence[int], tokens: Sequence[int]) -> list[list[float]]:
        """Returns for each token its log-probability, and the highest that any token has there."""
        question = json.dumps([str(model), prompt, tokens])
        if question not in self._known:
            print(question, file=self._process.stdin, flush=True)
            self._known[question] = json.loads(self._process.stdout.readline())
        return self._known[question]

    def close(self) -> None:
        self._process.kill()
        self._process.communicate()


def main() -> None:
    """For each token of an answer: its log-probability, and the highest that any token has there."""
    import functools

    import torch
    from transformers import AutoModelForCausalLM
    from transformers.utils import logging

    logging.disable_progress_bar()
    torch.set_num_threads(1)
    torch.set_grad_enabled(False)
    load = functools.cache(lambda path: AutoModelForCausalLM.from_pretrained(path, dtype=torch.float32))
    for line in sys.stdin:
        path, prompt, tokens = json.loads(line)
        logits = load(path)(torch.tensor([prompt + tokens[:-1]]), use_cache=False).logits[0, -len(tokens) :]
        rows = zip(logits.log_softmax(-1), tokens, strict=True)
        print(json.dumps([[row[token].item(), row.max().item()] for row, token in rows]), flush=True)


if __name__ == "__main__":
    main()
