"""Recorded command-line profiles of vLLM and vllm-ascend versions; ``make engine-versions`` records more."""
