"""Answers as vllm-ascend does, with a recorded scrape and one fixed completion. It needs only Python's own library.

``python stand_in_engine.py LOADED_FILE ARGUMENTS_OF_VLLM`` opens its port once that file exists.
"""

import argparse
import http.server
import json
import time
from pathlib import Path

SCRAPE = (Path(__file__).parent.parent / "tests/fixtures/engines/vllm/metrics.txt").read_bytes()
MODEL = "model"
COMPLETION = {
    "choices": [{"index": 0, "text": " word", "finish_reason": "length"}],
    "usage": {"prompt_tokens": 1, "completion_tokens": 1},
}
ANSWERS = {"/metrics": SCRAPE, "/health": b"", "/v1/models": json.dumps({"data": [{"id": MODEL}]}).encode()}


class StandInHandler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self) -> None:
        self._answer(200 if self.path in ANSWERS else 404, ANSWERS.get(self.path, b""))

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self._answer(200, json.dumps(COMPLETION).encode())

    def _answer(self, status: int, body: bytes) -> None:
        self.send_response_only(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


def main() -> None:
    parser = argparse.ArgumentParser(allow_abbrev=False)
    parser.add_argument("loaded_file", type=Path)
    parser.add_argument("--host")
    parser.add_argument("--port", type=int)
    options, _ = parser.parse_known_args()
    while not options.loaded_file.exists():
        time.sleep(1)
    http.server.ThreadingHTTPServer((options.host, options.port), StandInHandler).serve_forever()


if __name__ == "__main__":
    main()
