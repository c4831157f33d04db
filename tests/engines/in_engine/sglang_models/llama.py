"""SGLang's own Llama, under the name that its registry looks for."""

from sglang.srt.models.llama import LlamaForCausalLM

EntryClass = LlamaForCausalLM
