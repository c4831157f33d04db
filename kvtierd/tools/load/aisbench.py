"""Exports a run's settings as AISBench configuration, so that both tools measure the same workload.

Writes a directory for ``ais_bench --config-dir``: a model file, a dataset file, and the prompts in AISBench's form. Written
for ais-bench-benchmark 3.0 and 3.1.
"""

import json
import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvtierd.base.files import PRIVATE_MODE, mode_for_output, write_atomic
from kvtierd.errors import WorkloadError
from kvtierd.tools.load.origin import ServerOrigin, parse_origin
from kvtierd.tools.load.prompts import LoadSession
from kvtierd.tools.load.runner import DEFAULT_TOKENS, LoadSettings

MODEL: Final = "kvtierd_model"
DATASET: Final = "kvtierd_dataset"
# AISBench counts tries, not retries: with 0 it sends nothing and calls every request failed.
TRIES: Final = 1

_MODEL_FILE: Final = """\
# Written by kvtierctl bench aisbench-config.
from ais_bench.benchmark.models import {type}

models = [
    dict(
        attr="service",
        type={type},
        abbr="kvtierd",
        path={tokenizer!r},  # AISBench counts tokens with the tokenizer of this directory
        model={model!r},
        stream=True,
        request_rate={rate!r},  # 0: as fast as batch_size allows
        retry={tries},
        api_key="",  # put it in by hand if the server wants one; this file is readable by others
        host_ip={host!r},
        host_port={port!r},
        url={url!r},
        max_out_len={max_tokens!r},
        batch_size={concurrency!r},
        trust_remote_code=False,
        enable_ssl={tls!r},
        generation_kwargs=dict(temperature=0, ignore_eos={ignore_eos!r}),
    )
]
"""

_QA_FILE: Final = """\
# Written by kvtierctl bench aisbench-config.
from ais_bench.benchmark.datasets import CustomDataset
from ais_bench.benchmark.openicl.icl_evaluator import AccEvaluator
from ais_bench.benchmark.openicl.icl_inferencer import GenInferencer
from ais_bench.benchmark.openicl.icl_prompt_template import PromptTemplate
from ais_bench.benchmark.openicl.icl_retriever import ZeroRetriever

kvtierd_datasets = [
    dict(
        abbr="qa",
        type=CustomDataset,
        path={path!r},
        meta_path="",
        reader_cfg=dict(input_columns=["question"], output_column="answer"),
        infer_cfg=dict(
            # The question alone: AISBench's own template would put words around it.
            prompt_template=dict(
                type=PromptTemplate,
                template=dict(round=[dict(role="HUMAN", prompt="{{question}}")]),
            ),
            retriever=dict(type=ZeroRetriever),
            inferencer=dict(type=GenInferencer),
        ),
        eval_cfg=dict(evaluator=dict(type=AccEvaluator), pred_role="BOT"),
    )
]
"""

_CHAT_FILE: Final = """\
# Written by kvtierctl bench aisbench-config.
from ais_bench.benchmark.datasets import ShareGPTDataset, ShareGPTEvaluator
from ais_bench.benchmark.openicl.icl_inferencer import MultiTurnGenInferencer
from ais_bench.benchmark.openicl.icl_prompt_template import MultiTurnPromptTemplate
from ais_bench.benchmark.openicl.icl_retriever import ZeroRetriever

kvtierd_datasets = [
    dict(
        abbr="chat",
        type=ShareGPTDataset,
        disable_shuffle=True,
        path={path!r},
        reader_cfg=dict(input_columns=["question", "answer"], output_column="answer"),
        infer_cfg=dict(
            prompt_template=dict(
                type=MultiTurnPromptTemplate,
                template=dict(
                    round=[
                        dict(role="HUMAN", prompt="{{question}}"),
                        dict(role="BOT", prompt="{{answer}}"),
                    ]
                ),
            ),
            retriever=dict(type=ZeroRetriever),
            # every: each turn is a request, and the server's own answers make the history.
            inferencer=dict(type=MultiTurnGenInferencer, infer_mode="every"),
        ),
        eval_cfg=dict(evaluator=dict(type=ShareGPTEvaluator)),
    )
]
"""


class AisBenchConfig(NamedTuple):
    """The files written and the argv that runs AISBench on them."""

    files: list[Path]
    command: list[str]
    notes: list[str]

    @property
    def shell_command(self) -> str:
        return shlex.join(self.command)


def write_config(
    output: Path, sessions: Sequence[LoadSession], load: LoadSettings, *, url: str, tokenizer: Path
) -> AisBenchConfig:
    """Writes AISBench's model, dataset and prompt files into ``output``, and returns the paths and the command.

    A system text becomes the start of the first question. The sessions' times and output lengths are dropped.

    Raises:
        WorkloadError: chats over /v1/completions, which AISBench cannot do.
        StateError: a file cannot be written.
    """
    output = output.absolute()
    origin = parse_origin(url)
    questions = [(s.id, s.system, s.questions()) for s in sessions]
    is_multi_turn = any(len(q) > 1 for _, _, q in questions)
    if is_multi_turn and load.api != "chat":
        raise WorkloadError(
            "AISBench sends chats of several turns to /v1/chat/completions only",
            hint="--api chat",
            code="load.api",
        )
    notes = []
    if any(system for _, system, _ in questions):
        notes.append("AISBench has no system messages: they stand at the head of the first question")
    data = output / ("chat.json" if is_multi_turn else "qa.jsonl")
    template = _CHAT_FILE if is_multi_turn else _QA_FILE
    contents = {
        data: _render_sharegpt_json(questions) if is_multi_turn else _render_qa_jsonl(questions),
        output / "models" / f"{MODEL}.py": _render_model_file(origin, tokenizer, load),
        output / "datasets" / f"{DATASET}.py": template.format(path=str(data)),
    }
    for path, text in contents.items():
        mode = PRIVATE_MODE if path == data else mode_for_output(path)
        write_atomic(path, text.encode("utf-8", errors="replace"), mode=mode)
    command = ["ais_bench", "--config-dir", str(output)]
    command += ["--models", MODEL, "--datasets", DATASET]
    command += ["--mode", "perf", "--num-warmups", "0"]
    command += ["--work-dir", str(output / "results")]
    return AisBenchConfig(sorted(contents), command, notes)


def _render_model_file(origin: ServerOrigin, tokenizer: Path, load: LoadSettings) -> str:
    return _MODEL_FILE.format(
        type="VLLMCustomAPIChat" if load.api == "chat" else "VLLMCustomAPI",
        tokenizer=str(tokenizer.absolute()),
        model=load.model,
        rate=load.rate,
        tries=TRIES,
        host=origin.host,
        port=origin.port,
        url=origin.url if origin.prefix else "",
        max_tokens=load.max_tokens or DEFAULT_TOKENS,
        concurrency=load.concurrency or 1,
        tls=origin.scheme == "https",
        ignore_eos=load.ignore_eos,
    )


def _with_system(system: str, questions: tuple[str, ...]) -> tuple[str, ...]:
    """Returns the questions with the system text, if any, put in front of the first question's text."""
    return (f"{system}\n\n{questions[0]}", *questions[1:]) if system else questions


def _render_qa_jsonl(sessions: Sequence[tuple[str, str, tuple[str, ...]]]) -> str:
    """Returns one JSON line per session, with the system text and first question, and an empty answer."""
    rows = ({"question": _with_system(system, q)[0], "answer": ""} for _, system, q in sessions)
    return "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in rows)


def _render_sharegpt_json(sessions: Sequence[tuple[str, str, tuple[str, ...]]]) -> str:
    """Returns the sessions as a ShareGPT array, with empty answers and the system text in the first question."""
    chats: list[dict[str, Any]] = []
    for session_id, system, questions in sessions:
        turns: list[dict[str, str]] = []
        for question in _with_system(system, questions):
            # An answer with text would set the length of this turn's answer to its own; an empty one leaves it to
            # max_out_len.
            turns += [{"from": "human", "value": question}, {"from": "gpt", "value": ""}]
        chats.append({"id": session_id, "conversations": turns})
    return json.dumps(chats, ensure_ascii=False, indent=1)
