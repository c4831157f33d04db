"""The load guard: makes vllm-ascend 0.13 compute the blocks of a failed load instead of using what their memory held.

This package is copied into the engine's work directory and runs in the engine's Python, 3.10 or later, so it imports
nothing else of kvtierd. ``kvtierd_vllm.guard_plan`` decides when.
"""
