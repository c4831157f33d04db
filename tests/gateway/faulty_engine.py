"""An engine that misbehaves on request, as real ones cannot be made to. Each token is ``TOKEN``, or else its port.

It listens after ``LOAD_SECONDS``, and once the directory ``LOADED_DIR`` has a file named as its port.
With ``CRASH`` it exits instead.

``PUT /mode/NAME`` sets how streams go: ok; hold (after the first token, until the mode changes);
cut; error (an error event under status 200); 503. kvtierd's token proof always succeeds.

Without a stream it hands KV over as vllm-ascend's MooncakeConnectorV1 does: only for a request that is marked for it and
ends at its length limit. A prompt that comes with the result of that counts as received, any other as computed.
"""

import asyncio
import json
import os
import sys
import time
from pathlib import Path

from aiohttp import web


class Engine:
    def __init__(self, port: int, model: str) -> None:
        self.model = model
        self.token = os.environ.get("TOKEN", f"{port} ")
        self.mode = "ok"
        self.mode_changed = asyncio.Event()
        self.running = self.generated = self.computed = self.received = 0

    async def set_mode(self, request: web.Request) -> web.Response:
        self.mode = request.match_info["mode"]
        self.mode_changed.set()
        self.mode_changed.clear()
        return web.Response()

    async def health(self, _: web.Request) -> web.Response:
        return web.json_response({"status": "ok", "running": self.running})

    async def models(self, _: web.Request) -> web.Response:
        return web.json_response({"object": "list", "data": [{"id": self.model, "owned_by": "vllm"}]})

    async def metrics(self, _: web.Request) -> web.Response:
        values = {
            "num_requests_running": self.running,
            "num_requests_waiting": 0,
            "generation_tokens_total": self.generated,
            'prompt_tokens_by_source_total{source="local_compute"}': self.computed,
            'prompt_tokens_by_source_total{source="external_kv_transfer"}': self.received,
        }
        return web.Response(text="".join(f"vllm:{name} {value}\n" for name, value in values.items()))

    async def complete(self, request: web.Request) -> web.StreamResponse:
        self.generated += 1
        if not (body := await request.json()).get("stream"):
            return web.json_response(self._answer(body))
        if self.mode == "503":
            return web.Response(status=503)
        self.running += 1
        try:
            return await self._stream(request)
        finally:
            self.running -= 1

    def _answer(self, body: dict) -> dict:
        tokens, asked = len(body["prompt"].split()), body.get("kv_transfer_params") or {}
        needed = ("remote_block_ids", "remote_engine_id", "remote_host", "remote_port", "remote_request_id")
        if asked.get("do_remote_prefill") and all(asked.get(key) for key in needed):
            self.received, self.computed = self.received + tokens - 1, self.computed + 1
        else:
            self.computed += tokens
        answer = {
            "choices": [{"text": self.token, "finish_reason": "length"}],
            "usage": {"prompt_tokens": tokens},
        }
        if asked.get("do_remote_decode") and body.get("max_tokens") == 1:
            values = ([[1, 2]], "engine", "127.0.0.1", 20001, "request")
            answer["kv_transfer_params"] = dict(zip(needed, values, strict=True), do_remote_prefill=True)
        return answer

    async def _stream(self, request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})

        async def send(event: object) -> None:
            await response.write(f"data: {json.dumps(event)}\n\n".encode())

        await response.prepare(request)
        await send({"choices": [{"text": self.token}]})
        if self.mode == "hold":
            await self.mode_changed.wait()
        if self.mode in {"cut", "error"}:
            await asyncio.sleep(0.3)  # the gateway asks again for what fails before its client has a token
        if self.mode == "cut":
            request.transport.close()
            return response
        if self.mode == "error":
            await send({"error": {"message": "out of memory"}})
        else:
            await send({"choices": [{"text": self.token, "finish_reason": "length"}]})
        await response.write(b"data: [DONE]\n\n")
        return response


def load(port: int) -> None:
    time.sleep(float(os.environ.get("LOAD_SECONDS", "0")))
    if directory := os.environ.get("LOADED_DIR"):
        while not Path(directory, str(port)).exists():
            time.sleep(0.05)
    if "CRASH" in os.environ:
        sys.exit("it cannot load with CRASH")


def main(port: int, model: str) -> None:
    load(port)
    engine, app = Engine(port, model), web.Application()
    app.router.add_put("/mode/{mode}", engine.set_mode)
    app.router.add_get("/health", engine.health)
    app.router.add_get("/v1/models", engine.models)
    app.router.add_get("/metrics", engine.metrics)
    app.router.add_post("/v1/completions", engine.complete)
    # SIGTERM cuts running streams, so only kvtierd's drain can save them.
    web.run_app(
        app, host="127.0.0.1", port=port, backlog=2048, shutdown_timeout=0.01, handler_cancellation=True
    )


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2])
