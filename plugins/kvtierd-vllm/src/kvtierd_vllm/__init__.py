"""kvtierd's plugin for vLLM. Imports nothing: an engine's own interpreter runs ``kvtierd_vllm.tiny_model`` through it."""
