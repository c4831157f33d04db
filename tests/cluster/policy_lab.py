"""Settings and traffic that make the policy act."""

import random
import threading
from collections.abc import Callable

from kvtierd.errors import KvtierError
from kvtierd.tools.load.stream import Completion
from tests.support.nodes import RealNode

# As an operator in a hurry would have it: what takes minutes by default takes seconds, one rule after the other.
POLICY = {
    "policy": {
        "window": "1m",
        "grow_hold": "10s",
        "cooldown": "20s",
        "settle": "30s",
        "reversal": "30s",
        "grow_step": "8MiB",
        "short_hold": "5s",
        "min_queries": 50,
    }
}
WORDS = "alpha beta gamma delta epsilon zeta eta theta iota kappa lambda mu".split()


class Traffic:
    """Prompts of a Zipf-like popularity, one after the other; more of them than the pool holds."""

    def __init__(self, ask: Callable[[str], Completion], prompts: int = 40) -> None:
        rng = random.Random(1)
        self._ask = ask
        self._prompts = [
            " ".join(rng.choice(WORDS) for _ in range(150)) + f" {n}" for n in range(prompts)
        ]  # fmt: skip
        self._rng = rng
        self._texts: dict[str, str] = {}
        self.failed: list[str] = []
        self.wrong: list[str] = []
        self.count = 0
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self) -> Traffic:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._over.set()
        self._thread.join(40)

    def _run(self) -> None:
        while not self._over.is_set():
            popular = min(int(self._rng.paretovariate(0.7)) - 1, len(self._prompts) - 1)
            prompt = self._prompts[
                popular if self._rng.random() < 0.7 else self._rng.randrange(len(self._prompts))
            ]
            try:
                answer = self._ask(prompt)
            except (KvtierError, OSError, ValueError) as error:
                self.failed.append(str(error))
                continue
            self.count += 1
            if self._texts.setdefault(prompt, answer.text) != answer.text:
                self.wrong.append(prompt[:40])


def policy_events(node: RealNode) -> list[str]:
    return [f"{e.kind} {e.message}" for e in node.client.events() if e.kind.startswith("policy.")]
