"""Teams with keys, and their requests to a gateway."""

import http.client
import json
import time
from contextlib import closing
from typing import NamedTuple
from urllib.parse import urlsplit

from tests.support.waiting import wait_until

# "ally" shares the cache of "red", and so is the control for what "blue" must not find.
KEYS = {team: f"{team}-key-0123456789abcdef" for team in ("red", "blue", "ally", "night")}
_WORDS = {"ally": "cache=red", "night": "batch"}


def write_keys(path, **words):
    path.touch(mode=0o600)
    path.write_text(
        "".join(f"{team}: {key} {(_WORDS | words).get(team, '')}\n" for team, key in KEYS.items())
    )
    return path


class Answer(NamedTuple):
    status: int
    id: str
    text: str
    first_byte_seconds: float

    @property
    def json(self):
        return json.loads(self.text)


def ask(url, team, path, body, headers=None):
    """Without a team, it sends no key."""
    key = {"Authorization": f"Bearer {KEYS[team]}"} if team else {}
    began = time.monotonic()
    with closing(http.client.HTTPConnection(urlsplit(url).netloc, timeout=600)) as connection:
        all_headers = {"Content-Type": "application/json", **key, **(headers or {})}
        connection.request("POST", path, body if isinstance(body, bytes) else json.dumps(body), all_headers)
        response = connection.getresponse()
        seconds = time.monotonic() - began
        return Answer(response.status, response.headers["X-Request-Id"], response.read().decode(), seconds)


def find_line(read_log, answer):
    """Returns the request's line in the gateway's log."""

    def find():
        lines = (
            line[line.index("{") :] for line in read_log().splitlines() if f'"id": "{answer.id}"' in line
        )
        return next(map(json.loads, lines), None)

    return wait_until(find, 10, "the request's line in the log")
