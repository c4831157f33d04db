"""SGLang's own class of the model that ``LAB_MODEL`` names, under the name that its registry looks for.

Each rank imports this before it makes its caches, so the stand-ins of ``sglang_on_cpu`` are installed here.
"""

import importlib
import os

import sglang_on_cpu

CLASSES = {
    "llama": ("llama", "LlamaForCausalLM"),
    "window": ("gemma3_causal", "Gemma3ForCausalLM"),
    "mla": ("deepseek_v2", "DeepseekV3ForCausalLM"),
}

kind = os.environ.get("LAB_MODEL", "llama")
module, name = CLASSES[kind]
EntryClass = getattr(importlib.import_module(f"sglang.srt.models.{module}"), name)

if kind == "mla":
    sglang_on_cpu.support_mla()
if "ASCEND_MF_STORE_URL" in os.environ:
    sglang_on_cpu.support_handover()
