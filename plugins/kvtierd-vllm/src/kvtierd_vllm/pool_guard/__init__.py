"""The pool guard: a vLLM plugin through which a vllm-ascend engine gets the pool."""
