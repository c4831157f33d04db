"""Which paths in an engine's options its container gets."""

from kvtierd.plan.engines.option_paths import option_paths


def test_what_is_read_and_not_what_is_written_or_the_images_own():
    args = {
        "chat-template": "/t/q.jinja",
        "speculative-config": '{"model": "/draft"}',
        "lora-modules": ["a=/a", '{"name": "b", "path": "/b"}'],
        "download-dir": "/downloads",
        "root-path": "/api",
        "tool-parser-plugin": "/vllm-workspace/p.py",
        "quantization": "ascend",
    }
    assert option_paths(args) == ("/t/q.jinja", "/draft", "/a", "/b")
