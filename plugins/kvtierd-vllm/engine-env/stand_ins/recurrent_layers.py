"""Runs Qwen3.5's gated delta layers on a CPU, with the calls of the connector that vllm-ascend's layer makes.

vLLM's kernels for CPUs need bfloat16, whose noise would hide a slightly wrong state. This is plain PyTorch in float32.
It leaves out the packed weights and padded batches of graph mode.
"""

from __future__ import annotations

import importlib
import importlib.util
import inspect
import itertools
import sys
import types
from typing import Any

import torch
from cpu_attention import STORE
from torch.nn import functional

_CHUNK_TOKENS = 64


def provide_copy_kernels() -> None:
    """Call it before upstream's patches are applied. The one for recurrent states imports two kernels of the NPU."""
    from vllm.utils.cpu_triton_utils import batch_memcpy_kernel

    _provide_module("vllm_ascend.ops.triton.batch_memcpy", batch_memcpy_kernel=batch_memcpy_kernel)
    _provide_module("vllm_ascend.ops.triton.mamba.postprocess", postprocess_mamba_fused_kernel=None)


def register() -> None:
    from vllm.model_executor.layers.mamba.ops.cpu import gdn_attention

    # vLLM makes an operator of this function when it builds the first such layer.
    gdn_attention.cpu_gdn_attention_core = _with_signature_of(gdn_attention.cpu_gdn_attention_core)
    # vLLM would pack the convolution's weights for the kernels that some processors have.
    torch.cpu._is_avx512_bf16_supported = lambda: False
    if importlib.util.find_spec("torchvision") is None:
        _leave_out_images()


def copy_states_after_loads() -> None:
    """Gives vLLM's V1 runner the order of the NPU's: a hit's state is copied to the running block once it is loaded."""
    from vllm.distributed.kv_transfer import get_kv_transfer_group, has_kv_transfer_group
    from vllm.v1.worker import mamba_utils
    from vllm.v1.worker.cpu_model_runner import CPUModelRunner

    patch = importlib.import_module("vllm_ascend.patch.worker.patch_mamba_utils")
    forward = CPUModelRunner._model_forward

    def list_copies(*arguments: Any, align_ctx: Any) -> None:
        patch.preprocess_mamba(*arguments)

    def copy_and_forward(runner: Any, *arguments: Any, **named: Any) -> Any:
        if runner.cache_config.mamba_cache_mode != "align":
            return forward(runner, *arguments, **named)
        copies = runner._get_mamba_bufs().preprocess
        connector = get_kv_transfer_group() if has_kv_transfer_group() else None
        take_over = getattr(connector, "prepare_mamba_state_copy", None)
        if take_over is None or not take_over(copies):
            mamba_utils.do_mamba_copy_block(copies)
            return forward(runner, *arguments, **named)
        output = forward(runner, *arguments, **named)  # a layer-wise connector copies after each layer's load
        connector.finish_mamba_state_copy()
        return output

    mamba_utils.preprocess_mamba = list_copies
    mamba_utils.postprocess_mamba_align_gpu = patch._postprocess_mamba_align_gpu_cpu_fallback
    CPUModelRunner._model_forward = copy_and_forward


def keep_counts_of_accepted_drafts() -> None:
    """Keeps each request's count in the order of the last step's batch, as the NPU's V1 runner does.

    With asynchronous scheduling, vLLM's moves the counts with the batch's rows, and then maps them a second time.
    A request would go on from the state after a draft that was rejected.
    """
    from vllm.v1.worker.cpu_model_runner import CPUModelRunner

    count = CPUModelRunner._update_states_after_model_execute
    prepare = CPUModelRunner._prepare_inputs

    def count_and_keep(runner: Any, *arguments: Any) -> None:
        count(runner, *arguments)
        runner.accepted_by_last_row = runner.input_batch.num_accepted_tokens_cpu.copy()

    def restore_and_prepare(runner: Any, *arguments: Any, **named: Any) -> Any:
        batch = runner.input_batch
        has_counted = hasattr(runner, "accepted_by_last_row")  # of a pipeline, only the last stage counts
        if has_counted and runner.use_async_scheduling and batch.prev_req_id_to_index:
            batch.num_accepted_tokens_cpu[:] = runner.accepted_by_last_row
        return prepare(runner, *arguments, **named)

    CPUModelRunner._update_states_after_model_execute = count_and_keep
    CPUModelRunner._prepare_inputs = restore_and_prepare


def _provide_module(name: str, **contents: Any) -> None:
    sys.modules[name] = types.ModuleType(name)
    vars(sys.modules[name]).update(contents)


def _leave_out_images() -> None:
    """vLLM's module for Qwen3.5 imports image processors that need torchvision. A text model uses none of them."""
    for module in ("qwen2_vl.image_processing_qwen2_vl", "qwen3_vl.video_processing_qwen3_vl"):
        _provide_module(f"transformers.models.{module}", smart_resize=None)


def _with_signature_of(kernel: Any) -> Any:
    def run_layer(mixed_qkv: Any, b: Any, a: Any, core_attn_out: Any, layer_name: Any) -> None:
        _run_layer(layer_name, mixed_qkv, b, a, core_attn_out)

    run_layer.__signature__ = inspect.signature(kernel, eval_str=True)  # the operator's schema
    return run_layer


def _run_layer(layer_name: Any, mixed_qkv: Any, b: Any, a: Any, output: Any) -> None:
    from vllm.forward_context import get_forward_context
    from vllm.utils.torch_utils import _resolve_layer_name

    context = get_forward_context()
    if context.attn_metadata is None:
        return
    layer = context.no_compile_layers[_resolve_layer_name(layer_name)]
    step = context.attn_metadata[layer.prefix]
    hooks = importlib.import_module("vllm_ascend.attention.utils")
    hooks.wait_for_kv_layer_from_connector(layer.prefix)
    fence = importlib.import_module(f"{STORE}.attention_fence")
    if hasattr(fence, "record_attention_compute_start"):  # in later versions, the wait does that
        fence.record_attention_compute_start()

    log_decays = -layer.A_log.float().exp() * functional.softplus(a.float() + layer.dt_bias)
    inputs = (mixed_qkv, log_decays, b.float().sigmoid())
    plain_tokens = (
        torch.arange(len(mixed_qkv)) if step.spec_sequence_masks is None else step.non_spec_token_indx
    )
    for index, tokens in enumerate(_split(plain_tokens, step.non_spec_query_start_loc)):
        is_first_chunk = step.has_initial_state is not None and not step.has_initial_state[index]
        slot = int(step.non_spec_state_indices_tensor[index])
        result = _advance(layer, slot, *(each[tokens] for each in inputs), is_first_chunk=is_first_chunk)
        output[tokens] = result.to(output.dtype)
    for index, tokens in enumerate(_split(step.spec_token_indx, step.spec_query_start_loc)):
        slots = step.spec_state_indices_tensor[index].tolist()
        accepted = int(step.num_accepted_tokens[index])
        output[tokens] = _verify_drafts(layer, slots, accepted, *(each[tokens] for each in inputs)).to(
            output.dtype
        )
    hooks.maybe_save_kv_layer_to_connector("", [])


def _split(tokens: Any, starts: Any) -> list[Any]:
    """Returns each request's positions in the step."""
    if starts is None:
        return []
    return [tokens[start:end].long() for start, end in itertools.pairwise(starts.tolist())]


def _states_of(layer: Any) -> tuple[Any, Any]:
    """Returns the convolution's last inputs by slot, token and channel, and the states by slot and head."""
    from vllm.model_executor.layers.mamba.mamba_utils import is_conv_state_dim_first

    histories, states = layer.kv_cache
    return (histories.mT if is_conv_state_dim_first() else histories), states


def _advance(layer: Any, slot: int, inputs: Any, log_decays: Any, rates: Any, *, is_first_chunk: bool) -> Any:
    """Runs a chunk of a prompt, or one token, from the state in this slot, and leaves the new state there."""
    histories, states = _states_of(layer)
    history = histories[slot, : layer.conv_kernel_size - 1]
    if is_first_chunk:
        history.zero_()
        states[slot].zero_()
    window = torch.cat([history, inputs])
    history.copy_(window[len(inputs) :])
    by_token = (*_convolve(layer, window), log_decays, rates)
    chunks = zip(*(each.split(_CHUNK_TOKENS) for each in by_token), strict=True)
    return torch.cat([_apply_delta_rule(states[slot], *chunk) for chunk in chunks])


def _verify_drafts(
    layer: Any, slots: list[int], accepted: int, inputs: Any, log_decays: Any, rates: Any
) -> Any:
    """Goes on from the last step's last accepted token, and leaves the state after each token in a slot of its own."""
    histories, states = _states_of(layer)
    history = histories[slots[0]]
    window = torch.cat([history[accepted - 1 :][: layer.conv_kernel_size - 1], inputs])
    history[: len(window) - 1] = window[1:]
    by_token = (*_convolve(layer, window), log_decays, rates)
    state = states[slots[accepted - 1]].clone()
    outputs = []
    for index in range(len(inputs)):
        outputs.append(_apply_delta_rule(state, *(each[index : index + 1] for each in by_token)))
        states[slots[index]] = state
    return torch.cat(outputs)


def _convolve(layer: Any, window: Any) -> tuple[Any, Any, Any]:
    """Returns the queries, keys and values by token and head. The window begins with the inputs before the first token."""
    weights = layer.conv1d.weight.flatten(1)
    mixed = functional.silu((window.unfold(0, layer.conv_kernel_size, 1).float() * weights).sum(-1))
    queries, keys, values = (each[0] for each in layer.rearrange_mixed_qkv(mixed))

    def normalise(vectors: Any) -> Any:
        unit = vectors * torch.rsqrt(vectors.square().sum(-1, keepdim=True) + 1e-6)
        return unit.repeat_interleave(layer.num_v_heads // layer.num_k_heads, dim=1)

    return normalise(queries) * layer.head_k_dim**-0.5, normalise(keys), values


def _apply_delta_rule(state: Any, *by_token: Any) -> Any:
    """Returns the outputs of a few tokens, and advances the state, whose axes are head, value and key.

    Each token decays the state, and corrects at its rate what the state recalls for its key. The corrections depend
    on the earlier ones, so they solve a triangular system.
    """
    queries, keys, values, log_decays, rates = (each.transpose(0, 1) for each in by_token)
    since_start = log_decays.cumsum(-1).unsqueeze(-1)
    between_tokens = (since_start - since_start.mT).tril().exp().tril()
    rates = rates.unsqueeze(-1)
    before = state.float()
    errors = rates * (values - since_start.exp() * (keys @ before.mT))
    couplings = rates * (keys @ keys.mT) * between_tokens
    corrections = torch.linalg.solve_triangular(couplings, errors, upper=False, unitriangular=True)
    outputs = since_start.exp() * (queries @ before.mT) + (queries @ keys.mT * between_tokens) @ corrections
    until_end = between_tokens[:, -1].unsqueeze(-1)
    state.copy_(since_start[:, -1:].exp() * before + corrections.mT @ (keys * until_end))
    return outputs.transpose(0, 1)
