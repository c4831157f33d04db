"""Sends an engine the same prompt several times, checks which tier served it, and compares the answers.

Cold; from L1; then it must come from L3; then from L1 again. A guard lets the third pass L1. Any other engine's L1 and L2
are emptied for it, but never L3. An engine without L3 proves only L1, and one that embeds or reranks only has to answer.
Then ``sampling`` asks for more hits. If one is off, all is repeated with new prompts.

Each data-parallel rank has an L1 of its own, so all of this is asked of one rank. Then another rank must get it from L3.
"""

import asyncio
import contextlib
import dataclasses
import math
import re
import time
from collections.abc import Callable

from kvtierd.base.deadline import WaitLimit, wait_timeout
from kvtierd.engines.client import EngineRefusedError
from kvtierd.engines.probes import EngineProbes
from kvtierd.engines.ranks import RankAddress, list_ranks
from kvtierd.engines.verify.asking import (
    TOO_LONG_STATUSES,
    Asker,
    Reply,
    Route,
)
from kvtierd.engines.verify.comparison import MAX_ROUNDS, Judgement, judge
from kvtierd.engines.verify.engine_under_test import EngineUnderTest, miss_memory_seconds
from kvtierd.engines.verify.engine_use import check_unused, has_clients
from kvtierd.engines.verify.l3_writes import L3Writes
from kvtierd.engines.verify.prompt_length import PromptLength
from kvtierd.engines.verify.prompts import list_questions, nth_seed, random_prompt
from kvtierd.engines.verify.sampling import HITS_BEFORE_CONTINUING, HITS_PER_ROUND, Questions, Sampler
from kvtierd.engines.verify.verdict import (
    SHORT_PROMPT_CODES,
    RestoreContext,
    StepName,
    VerifyFault,
    VerifyStep,
    is_enough_restored,
    judge_again,
    judge_answers,
    judge_cold,
    judge_restored,
    judge_shared,
    judge_warm,
    shows_l3,
)
from kvtierd.errors import KvtierError
from kvtierd.plan.engine import EngineObservation

RESTORE_ATTEMPTS = 3
USUAL_LENGTH = 3000
MIN_GROWN_TOKENS = 512  # several blocks, and more than SGLang needs to ask L3
LATER_SETTLE_SECONDS = 1.0  # after the first round, when L3 is known to work
PUSH_OUT_FACTOR = 1.25  # times the tokens of L1
PUSH_OUT_REQUESTS = 4  # at a time

Say = Callable[[str], None]


@dataclasses.dataclass(frozen=True, slots=True)
class ProofOptions:
    """The options of a verification.

    ``length`` is the prompt's in characters; without it, it grows from ``first_length``. ``settle_seconds`` is waited
    before L1 is emptied when the engine does not say how much it has written to L3. ``yes``: others' blocks in L1 and
    L2 may be dropped. ``restart``: empty them by a restart. ``answer_only``: no tier is verified.
    ``yields_to_clients``: nothing is flushed once a client has come, and a guarded engine's L1 need not keep the prompt.
    ``rank_offset`` chooses the data-parallel rank. ``wanted_hits``: so many from L3 must be right.
    ``probe_seconds`` limits one request; without it, only the deadline does.
    """

    seed: int
    length: int | None = None
    max_tokens: int = 16
    model: str = ""
    deadline_seconds: float = 180.0
    probe_seconds: float | None = None
    settle_seconds: float = 5.0
    yes: bool = False
    restart: bool = False
    answer_only: bool = False
    deadline_follows_starts: bool = False
    yields_to_clients: bool = False
    rank_offset: int = 0
    first_length: int = USUAL_LENGTH
    wanted_hits: int = HITS_PER_ROUND

    @property
    def limit(self) -> WaitLimit:
        return WaitLimit(self.deadline_seconds, self.deadline_follows_starts)

    @property
    def request_seconds(self) -> float:
        """By default it is longer than the deadline, whose message says more."""
        return self.probe_seconds or self.deadline_seconds + 5


@dataclasses.dataclass(frozen=True, slots=True)
class Proof:
    """The result. ``fault`` is ``None`` if every step passed; ``l1_only`` means that L1 works and there is no L3.

    ``answered`` is the route at which the engine has answered, if no more than that was verified. ``evidence`` has
    the distances of right answers. ``saved`` is the seed and length of the last prompt, for a later proof.
    ``judgement`` is that of the answers, if the steps have got so far.
    ``had_clients``: with ``yields_to_clients``, others may have used the engine by the time of a fault.
    """

    engine: str
    seed: int
    steps: tuple[VerifyStep, ...]
    fault: VerifyFault | None
    remarks: tuple[str, ...]
    l1_only: bool = False
    answered: str = ""
    evidence: str = ""
    saved: tuple[int, int] | None = None
    had_clients: bool = False
    judgement: Judgement | None = None


async def verify_engine(subject: EngineUnderTest, options: ProofOptions, say: Say) -> Proof:
    """Runs the verification's steps, which may empty L1 and L2 or restart the engine, and returns the result.

    A missed deadline is returned as a fault.

    Raises:
        KvtierError: The engine does not answer, or others' blocks would be dropped without --yes (``verify.in-use``).
    """
    run = _Verification(subject, options, say)
    try:
        async with wait_timeout(options.limit, lambda: run.is_restarting):
            await run.run_steps()
    except TimeoutError:
        run.fault = VerifyFault(
            "deadline",
            f"not done within {options.deadline_seconds:g} s; the last step was {run.current_step}",
            "raise --deadline; kvtierctl status shows whether the engine is ready and how many requests wait",
        )
    except KvtierError:
        if not run.has_found_off_hits:
            raise
    return await run.conclude()


class _Verification:
    def __init__(self, subject: EngineUnderTest, options: ProofOptions, say: Say) -> None:
        self._subject = subject
        self._options = options
        self._say = say
        self._asker = Asker(subject, max_tokens=options.max_tokens, timeout_seconds=options.request_seconds)
        self._sampler = Sampler(subject, self._asker, None)
        self._writes = L3Writes(self._asker, say)
        block_tokens = subject.spec.pool_support.block_tokens or 0
        self._length = PromptLength(options.length, options.first_length, block_tokens)
        self._wanted_hits = options.wanted_hits
        self._prompt_count = 0
        self._seed = options.seed  # of the present prompt
        self._replies: dict[StepName, Reply] = {}  # to the present prompt
        self._other_reply: Reply | None = None
        self._steps: list[VerifyStep] = []
        self._remarks: list[str] = []
        self._judgement: Judgement | None = None
        self.fault: VerifyFault | None = None
        self.current_step = "none"
        self.is_restarting = False
        self._l1_only = False
        self._answered = ""
        self._saved: tuple[int, int] | None = None
        self._has_l3 = False
        self._has_waited_for_l3 = False  # with all attempts, and in vain
        self._ranks: tuple[RankAddress, ...] = ()
        self._l1_is_off = False
        self._needs_l1 = not (subject.probe_key and options.yields_to_clients)
        self._miss_forgotten_at: float | None = None
        self._loses_pool = options.restart and subject.holds_pool

    @property
    def _main_rank(self) -> RankAddress | None:
        """The rank that gets all requests but that of the shared step; ``None`` for an engine without ranks."""
        return self._ranks[0] if self._ranks else None

    @property
    def _prompt(self) -> str:
        return random_prompt(self._seed, self._length.characters)

    @property
    def _other_prompt(self) -> str:
        return random_prompt(nth_seed(self._seed, 1), self._length.characters)

    @property
    def has_found_off_hits(self) -> bool:
        """Only a whole round counts: an engine that is ending answers with errors too."""
        return self._judgement is not None and self._judgement.off_hits > 0

    async def run_steps(self) -> None:
        """Probes the engine and, unless an answer is all that is verified, verifies the cache tiers."""
        await self._probe()
        if not self._answered:
            await self._prove_tiers()

    async def conclude(self) -> Proof:
        """Returns the result. A hit that was off outweighs whatever has ended the steps."""
        if self.fault is not None and not self.has_found_off_hits:
            self._judgement = None
        if self._judgement is not None:
            self.fault = judge_answers(self._judgement, has_l1=not self._l1_is_off)
        if self._asker.has_counted_others:
            self._add_remark("others used the engine meanwhile: its counters are of all requests together")
        is_right = self._judgement is not None and self.fault is None
        if is_right and self._l1_only and not self._subject.l3_optional:
            remedy = "start it with a KV connector (vLLM) or a storage backend (SGLang)"
            self.fault = VerifyFault(
                "no-l3", "L1 works, but the engine has no L3", self._subject.detached or remedy
            )
        if is_right and len({reply.answer.text for reply in self._replies.values()}) > 1:
            self._add_remark("the texts differ, but only by rounding at a near tie")
        may_have_had_clients = self._options.yields_to_clients and self.fault is not None
        return Proof(
            self._subject.spec.name,
            self._options.seed,
            tuple(self._steps),
            self.fault,
            tuple(self._remarks),
            self._l1_only,
            self._answered,
            self._judgement.evidence if self._judgement is not None and is_right else "",
            self._saved,
            had_clients=may_have_had_clients and await has_clients(self._subject, self._asker),
            judgement=self._judgement,
        )

    async def _probe(self) -> None:
        """Sends a probe if the engine may embed or only an answer is wanted, and sets ``answered`` if that suffices.

        Does nothing for an engine without a planned generation request.
        """
        spec = self._subject.spec
        driver = self._subject.driver
        generation = spec.talk.generation if spec.talk else None
        may_embed = hasattr(driver, "embedding_api")
        if generation is None or not (may_embed or self._options.answer_only):
            return
        self.current_step = "a first short request"
        probes = EngineProbes(lambda _: driver)
        embedding = await probes.send(spec, "", timeout_seconds=self._options.request_seconds)
        if embedding is not None:
            self._answered = embedding.path
            self._remarks.append("it embeds or reranks, and tiers can be verified only with generated text")
        elif self._options.answer_only:
            self._answered = generation.path

    async def _prove_tiers(self) -> None:
        """Runs rounds until the comparison of their answers is final, or a step has recorded a fault."""
        subject = self._subject
        self._asker.model = self._options.model or (await self._asker.fetch_served_model())[0]
        first = await self._asker.scrape()
        ranks = list_ranks(subject.driver, first)
        offset = self._options.rank_offset % max(1, len(ranks))
        self._ranks = ranks[offset:] + ranks[:offset]
        self._sampler = sampler = Sampler(subject, self._asker, self._main_rank)
        self._has_l3 = not subject.detached and (
            subject.spec.uses_pool or bool(first and first.l3_query_tokens)
        )
        if self._has_l3:
            await self._check_flush_allowed(first)
        while await self._run_round(first):
            if judge(sampler.rounds, self._wanted_hits).off_hits:
                self.current_step = "measuring the noise"
                await sampler.take_repeats()
            self._judgement = judge(sampler.rounds, self._wanted_hits)
            if not self._judgement.outcome.wants_more_rounds or len(sampler.rounds) == MAX_ROUNDS:
                return
            self._say("the answers prove nothing yet: once more with another prompt")

    async def _run_round(self, first: EngineObservation | None) -> bool:
        """Runs the steps with a new prompt, which grows until L3 gives it back. Returns false after a fault."""
        while not await self._run_steps_once(first):
            assert self.fault is not None
            # A longer prompt would not be saved either, or would cost another restart.
            is_hopeless = self._subject.is_decode or self._options.restart or self._saved is not None
            if is_hopeless or self.fault.code not in SHORT_PROMPT_CODES or not self._double_prompt():
                return False
            self.fault = None
            self._has_waited_for_l3 = True
            self._sampler.rounds.pop()
        return True

    async def _run_steps_once(self, first: EngineObservation | None) -> bool:
        """Runs the steps that the engine's tiers and ranks allow. Returns false after recording a fault."""
        sampler = self._sampler
        if not await self._fill_l1():
            return False
        warm = self._steps[-1] if "warm" in self._replies else None
        self._l1_only = warm is not None and not await self._finds_l3(warm, first)
        sampler.begin_round()
        sampler.has_controls = bool(self._subject.probe_key) or not self._l1_is_off
        # The other prompt takes the places between these.
        questions = () if self._l1_only else list_questions(self._prompt)[1::2]
        own = await sampler.add_prompt(self._prompt, self._replies["cold"], questions)
        if self._l1_only:
            self._wanted_hits = 0
            other = await sampler.compute(self._other_prompt, Route.L1)
            await sampler.add_prompt(self._other_prompt, other)
            return True
        wanted_tokens = self._count_wanted_tokens(warm)
        restored = await self._run_restored_step(wanted_tokens)
        if restored is None:
            return False
        self._saved = (self._seed, self._length.characters)
        await sampler.add_hit(own[0], self._replies["restored"])
        if warm is not None and self._record_fault(judge_again(await self._run_step("again", Route.L1))):
            return False
        if await self._run_shared_step(wanted_tokens, restored):
            await sampler.add_hit(own[0], self._replies["shared"])
        if self.fault is None:
            await self._sample_more_hits(own)
        return self.fault is None

    def _count_wanted_tokens(self, warm: VerifyStep | None) -> int:
        """Returns how much of the prompt L3 should give back."""
        if warm is None:
            # No hit from L1 tells how much of the prompt fills whole blocks. At least half does, if one block fits.
            return (self._steps[0].tokens.prompt or 0) // 2
        hit_tokens = (warm.tokens.l1 or 0) + (warm.tokens.l3 or 0)
        # L1 can hit within a block, but the pool needs a whole one.
        return hit_tokens - hit_tokens % (self._subject.block_tokens or 1) or hit_tokens

    async def _sample_more_hits(self, own: Questions) -> None:
        """Fills the round with hits of the prompt, of the other one, and of one that continues the first."""
        subject = self._subject
        sampler = self._sampler
        self.current_step = "more hits from L3"
        self._say("asking L3 for more hits")
        is_off = sampler.is_round_off()
        if is_off and len(own) > 1:  # the questions show how far another prompt's answer is
            return
        computed = self._other_reply or await sampler.compute(self._other_prompt, Route.L1)
        questions = () if is_off else list_questions(self._other_prompt)[::2]
        other = await sampler.add_prompt(self._other_prompt, computed, questions)
        if sampler.is_round_off():
            return
        passes_l1 = self._l1_is_off or bool(subject.probe_key)
        if subject.block_tokens:
            await self._sample_guarded_hits(own, other)
        elif not await sampler.take_hits(
            [other, own], HITS_PER_ROUND, None if passes_l1 else self._try_flush
        ):
            self._wanted_hits = 1  # no restart, filler or further prompt is spent on more hits

    async def _sample_guarded_hits(self, own: Questions, other: Questions) -> None:
        sampler = self._sampler
        await sampler.take_hits([other, own], HITS_BEFORE_CONTINUING)
        if sampler.is_round_off():
            return
        if self._subject.computes_through_pool and self._options.max_tokens > 1:
            await sampler.add_decoded(self._take_seeds(1))
        prompt_tokens = self._steps[0].tokens.prompt or self._length.characters
        continued = await sampler.continue_hit(self._prompt, prompt_tokens, self._take_seeds(1))
        await sampler.take_hits([continued] if continued else [other, own], HITS_PER_ROUND)

    async def _try_flush(self) -> bool:
        """Empties L1 and L2 once more, and returns whether that was possible and allowed."""
        if self._yields_to_clients() and await has_clients(self._subject, self._asker):
            return False
        try:
            return not await self._subject.send_flush()
        except EngineRefusedError:  # some engines refuse it while they have a request
            return False

    def _yields_to_clients(self) -> bool:
        """After a hit that was off, the clients' blocks matter less than their answers."""
        return self._options.yields_to_clients and not self.has_found_off_hits

    async def _fill_l1(self) -> bool:
        """Runs the cold and the warm step with a new prompt, which grows until L1 hits. False after a fault."""
        while True:
            self._seed = self._take_seeds(2)  # the second is the other prompt's
            self._steps = []
            self._replies = {}
            self._other_reply = None
            self._writes.count_from(await self._asker.scrape())
            cold = await self._run_cold_step()
            self._miss_forgotten_at = None
            if not self._subject.probe_key:  # a guard keeps this probe from asking the pool
                self._note_miss()
            if self._record_fault(judge_cold(cold)):
                return False
            least_tokens = max(MIN_GROWN_TOKENS, self._subject.block_tokens + 1)
            if (cold.tokens.prompt or 0) < least_tokens and self._double_prompt():
                continue
            after = await self._asker.scrape()
            # The cold request was looked up in L3 but not in L1. A counter that is missing (None) proves nothing.
            self._l1_is_off = bool(after and after.l1_query_tokens == 0 and after.l3_query_tokens)
            if self._l1_is_off:
                self._add_remark("the engine's prefix caching is off, so it has no L1 to prove or to empty")
            if self._l1_is_off or not self._needs_l1:
                return True
            fault = judge_warm(await self._run_step("warm", Route.L1))
            if fault is None or fault.code != "no-l1-hit" or not self._double_prompt():
                return not self._record_fault(fault)

    def _double_prompt(self) -> bool:
        """Returns false if the prompt may not grow any more."""
        has_grown = self._length.double()
        if has_grown:
            self._say(f"the prompt may be too short: once more with {self._length.characters:,} characters")
        return has_grown

    def _take_seeds(self, count: int) -> int:
        """Returns the first of so many seeds that this verification has not used, counted as by ``nth_seed``."""
        seed = nth_seed(self._options.seed, self._prompt_count)
        self._prompt_count += count
        return seed

    def _note_miss(self) -> None:
        """Records until when the engine remembers the prompt's first miss in L3."""
        may_remember = not (self._options.restart or self._subject.block_tokens)  # such a guard prevents it
        if self._miss_forgotten_at is None and may_remember:
            seconds = miss_memory_seconds(self._subject.driver, self._subject.spec.argv)
            self._miss_forgotten_at = time.monotonic() + seconds

    async def _finds_l3(self, warm: VerifyStep, first: EngineObservation | None) -> bool:
        """Returns whether the engine has an L3, which need not be the pool."""
        if self._has_l3:
            return True
        sample = await self._asker.scrape()
        if self._subject.detached or not shows_l3(warm, sample.l3_query_tokens if sample else None):
            return False
        # Judged by the first scrape: a later one would count this proof's own requests as use by others.
        await self._check_flush_allowed(first)
        self._has_l3 = True
        return True

    async def _run_cold_step(self) -> VerifyStep:
        """Runs the cold step. If the engine refuses the prompt, shortens it for all steps and retries.

        Raises ``EngineRefusedError`` unless the status is 400 or 413 and a known token limit leaves enough room.

        The prompt is shortened only after a refusal, since only the engine knows its number of tokens.
        """
        try:
            cold = await self._run_step("cold", Route.L1)
        except EngineRefusedError as error:
            if error.status not in TOO_LONG_STATUSES:
                raise
            await self._shorten_prompt(error)
            return await self._run_cold_step()
        self._length.note_tokens(cold.tokens.prompt)
        return cold

    async def _shorten_prompt(self, refusal: EngineRefusedError) -> None:
        limit = 0
        with contextlib.suppress(KvtierError):
            _, limit = await self._asker.fetch_served_model()
        length = self._length
        if not length.shorten(limit - self._options.max_tokens):
            message = re.search(r'"message": ?"((?:[^"\\]|\\.)*)', refusal.why)  # the JSON may be cut off
            raise EngineRefusedError(
                f"{self._subject.spec.name} refuses a prompt of {length.characters:,} characters",
                status=refusal.status,
                why=message[1] if message else refusal.why,
                hint="if it is too long for the engine's max-model-len, lower --length or --max-tokens",
            ) from None
        self._remarks.append(
            f"the engine takes {limit:,} tokens, so --length was lowered to {length.characters:,}"
        )

    async def _run_shared_step(self, wanted_tokens: int, restored: VerifyStep) -> VerifyStep | None:
        """Sends the prompt to the last rank, which is the likeliest to be on another host.

        Returns the step if L3 served it. Otherwise records the fault, or only a remark if L3 is not known to be the
        pool: other stores may belong to one rank. Does nothing for an engine with one rank.
        """
        if len(self._ranks) < 2:
            return None
        shared = await self._run_step("shared", Route.POOL, self._ranks[-1])
        fault = judge_shared(wanted_tokens, restored, shared)
        if fault is None or self._replies["shared"].answer.is_broken:
            return shared
        if fault.code == "not-shared" and not self._subject.spec.uses_pool:
            self._add_remark(f"{fault.message}: the ranks do not share their L3")
        else:
            self._record_fault(fault)
        return None

    async def _run_restored_step(self, wanted_tokens: int) -> VerifyStep | None:
        """Empties L1 and L2 and sends the prompt, with retries because L3 is written asynchronously.

        Returns the step, or records the fault and returns ``None``.
        """
        await self._wait_for_l3_writes(wanted_tokens)
        remembered_seconds = 0.0
        attempts = 1 if self._has_waited_for_l3 and self._saved is None else RESTORE_ATTEMPTS
        for attempt in range(attempts):
            if not await self._empty_l1_and_l2():
                return None
            if not attempt and not self._subject.probe_key:
                # Now, so that the blocks into which the hit is loaded do not happen to hold the right values still.
                self._other_reply = await self._sampler.compute(self._other_prompt, Route.L1)
            restored = await self._run_step("restored", Route.POOL)
            if self._replies["restored"].answer.is_broken:
                return restored
            if is_enough_restored(wanted_tokens, restored):
                # A retry that had to wait for the engine to forget its miss does not show that L3 was slow.
                if attempt and remembered_seconds <= 0:
                    self._remarks.append(
                        f"L3 had the prompt at attempt {attempt + 1} of {RESTORE_ATTEMPTS} only"
                    )
                break
            l1_was_empty = restored.tokens.l1 == 0  # None means that the engine does not say
            waiting_may_help = l1_was_empty and not self._loses_pool
            if not waiting_may_help or attempt == attempts - 1:
                break
            self._say(f"L3 gave back {restored.tokens.l3 or 0} of {wanted_tokens} tokens: once more")
            self._note_miss()
            if self._subject.probe_key:
                # A probe of the pool saves nothing, and the first save may have been dropped.
                await self._asker.ask(self._prompt, Route.L1, self._main_rank)
            remembered_seconds = (self._miss_forgotten_at or 0.0) - time.monotonic()
            if remembered_seconds > 0:
                self._say(f"waiting {remembered_seconds:.0f} s for the engine to forget its first miss")
            await asyncio.sleep(max(2.0 * 2**attempt, remembered_seconds))
        sample = await self._asker.scrape()
        stored = RestoreContext(
            is_decode=self._subject.is_decode,
            written_tokens=self._writes.count_tokens(sample),
            has_l3=None if sample is None else sample.l3_query_tokens is not None,
            l2_capacity_tokens=self._capacity_of_one_rank(sample.l2_capacity_tokens if sample else None),
            after_restart=self._options.restart,
            hash_seed=self._subject.spec.env.get("PYTHONHASHSEED"),
            pool_lost=self._loses_pool,
            support=self._subject.spec.pool_support,
        )
        return None if self._record_fault(judge_restored(wanted_tokens, restored, stored)) else restored

    async def _check_flush_allowed(self, sample: EngineObservation | None, own_tokens: int = 0) -> None:
        """Raises ``verify.in-use`` without --yes if a flush or a restart may drop others' blocks."""
        restarts = self._options.restart
        empties_nothing = bool(self._subject.probe_key) and not restarts
        if not (self._options.yes or empties_nothing):
            await check_unused(self._subject, sample, own_tokens, restarts=restarts)

    async def _empty_l1_and_l2(self) -> bool:
        """Empties L1 and L2 by a restart, a flush or filler prompts. Records a fault and returns False if impossible.

        If L1 is off or a guard lets probes pass it, and no restart is wanted, does nothing and returns True.
        """
        subject = self._subject
        if self._options.restart:
            if subject.restart is None:
                self._record_fault(
                    VerifyFault(
                        "no-restart", "this engine is not kvtierd's: it cannot be restarted from here"
                    )
                )
                return False
            self._say("restarting the engine: that empties L1 and L2")
            self.is_restarting = True
            await asyncio.to_thread(subject.restart)
            self.is_restarting = False
            self._writes.count_from(None)
            return True
        if self._l1_is_off or subject.probe_key:
            return True
        if self._yields_to_clients():
            await self._check_flush_allowed(await self._asker.scrape(), self._asker.sent_tokens)
        self._say("emptying L1 and L2, not L3")
        why_not_flushed = await subject.send_flush()
        if not why_not_flushed or await self._evict_l1_with_fillers():
            return True
        self._record_fault(
            VerifyFault(
                "no-flush",
                f"L1 and L2 cannot be emptied without L3: {why_not_flushed}",
                "--restart is no substitute here: the pool's memory is in the engine's processes"
                if subject.holds_pool
                else "or use --restart, which empties them by restarting the engine (--env NAME=VALUE tells what"
                " a server given by --url was started with)",
            )
        )
        return False

    async def _evict_l1_with_fillers(self) -> bool:
        """Fills the main rank's L1 with other prompts, for an engine without a flush, and returns whether that was done.

        Sends nothing if the engine has an L2, or the size of L1 or of the prompt is unknown.
        """
        sample = await self._asker.scrape()
        tokens = self._steps[0].tokens.prompt  # of the cold step; the other prompts have as many characters
        capacity = self._capacity_of_one_rank(sample.l1_capacity_tokens if sample else None)
        if sample is None or not (capacity and tokens) or sample.l2_capacity_tokens:
            return False
        count = math.ceil(PUSH_OUT_FACTOR * capacity / tokens)
        self._say(f"pushing the prompt out of L1 with {count} others, since the engine has no flush")
        self.current_step = "pushing the prompt out of L1"
        # The senders share it, so that each seed goes to one of them.
        seeds = iter([self._take_seeds(1) for _ in range(count)])

        async def send_filler_prompts() -> None:
            for seed in seeds:
                await self._asker.fill_l1(random_prompt(seed, self._length.characters), self._main_rank)

        await asyncio.gather(*(send_filler_prompts() for _ in range(PUSH_OUT_REQUESTS)))
        return True

    def _capacity_of_one_rank(self, engine_tokens: int | None) -> int | None:
        return None if engine_tokens is None else engine_tokens // max(1, len(self._ranks))

    async def _wait_for_l3_writes(self, wanted_tokens: int) -> None:
        self.current_step = "writing to L3"
        settle_seconds = self._options.settle_seconds
        if self._saved is not None:
            settle_seconds = min(settle_seconds, LATER_SETTLE_SECONDS)
        limit_seconds = self._options.deadline_seconds / 3
        await self._writes.wait(wanted_tokens, settle_seconds=settle_seconds, limit_seconds=limit_seconds)

    async def _run_step(self, name: StepName, route: Route, rank: RankAddress | None = None) -> VerifyStep:
        """Sends the prompt once, by default to the main rank, then records and returns the step.

        A "restored" step replaces an earlier attempt. Raises ``WorkloadError`` if the driver cannot read the answer.
        """
        rank = rank or self._main_rank
        self.current_step = name
        self._say(f"asking: {name}")
        if route is Route.POOL:
            reply = await self._asker.ask_pool(self._prompt, rank)
        elif name == "cold":
            reply = await self._sampler.compute(self._prompt, route)
        else:
            reply = await self._asker.ask(self._prompt, route, rank)
        self._replies[name] = reply
        step = VerifyStep(name, reply.tokens, reply.answer.text, reply.seconds, rank.name if rank else None)
        self._steps = [*(each for each in self._steps if each.name != name), step]
        return step

    def _add_remark(self, remark: str) -> None:
        if remark not in self._remarks:
            self._remarks.append(remark)

    def _record_fault(self, fault: VerifyFault | None) -> bool:
        """Records the fault, if there is one, and returns whether the proof has failed at this step."""
        self.fault = fault or self.fault
        return fault is not None
