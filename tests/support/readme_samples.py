"""Renews the README's ``status`` and the manual's picture of the status page, from an emulated node under traffic."""

import asyncio
import io
import random
import sys
import tempfile
import textwrap
import time
import tomllib
from importlib import resources
from pathlib import Path

from PIL import Image

from kvtierd.settings import load_settings
from kvtierd.workload.demo import LONG_TIMEOUT_ENGINE
from tests.support.browser import HAS_CHROMIUM, NO_CHROMIUM, browser
from tests.support.demo_node import kvtierctl
from tests.support.gateway_clients import ask
from tests.support.gateway_lab import GatewayNode
from tests.support.nodes import merge
from tests.support.samples import ROOT, write_sample

PICTURE = ROOT / "docs/status-page.png"
# L1 holds four documents.
ENGINE = merge(tomllib.loads(LONG_TIMEOUT_ENGINE), {"args": {"l1": "8MiB", "block-size": 32}})
SETTINGS = {"node": {"name": "host-a"}, "pool": {"dram": "128MiB"}, "observe": {"interval": "0.3s"}}
DOCUMENT_TOKENS = 400
NEW_SHARE = 0.3
MEAN_AGE_DOCUMENTS = 25
PAUSE_SECONDS = (
    0.4  # longer than between two scrapes, so that kvtierd can compare single hits with single misses
)
MIN_SECONDS = 320  # fills the column LAST 5 MIN
MAX_SECONDS = 900
COLUMNS = 100
SHOWN_SECTIONS = "#pool, #benefits, #curve, #charts"  # the others repeat what ``status`` prints


def prompts():
    """New documents, and earlier ones again: the more recent, the more often."""
    text = resources.files("kvtierd.data").joinpath("alice_in_wonderland.txt").read_text(encoding="utf-8")
    chance = random.Random(1)
    documents = []
    while True:
        if not documents or chance.random() < NEW_SHARE:
            start = chance.randrange(len(text) - DOCUMENT_TOKENS)
            documents.insert(0, text[start : start + DOCUMENT_TOKENS])
            yield documents[0]
        else:
            age = int(chance.expovariate(1 / MEAN_AGE_DOCUMENTS))
            yield documents[age % len(documents)]


def has_every_figure(node):
    status = node.status()
    verdicts = [benefit for benefit in status.benefits if benefit.verdict != "unknown"]
    return len(verdicts) == len(node.engines) and bool(status.curve.points) and not status.problems


def send_traffic(node):
    started = time.monotonic()
    for prompt in prompts():
        if error := ask(node.url, prompt).error:
            sys.exit(f"a request failed: {error}")
        time.sleep(PAUSE_SECONDS)
        seconds = time.monotonic() - started
        if seconds > MIN_SECONDS and has_every_figure(node):
            return
        if seconds > MAX_SECONDS:
            sys.exit(f"figures are still missing; is the machine busy?\n{kvtierctl(node, 'status', '--all')}")


async def take_picture(url):
    with tempfile.TemporaryDirectory() as folder:
        async with browser(Path(folder), width=1000, height=1600) as page:
            await page.open(url)
            await page.until("return document.querySelectorAll('#curve polyline').length")
            await page.run(
                f"for (const s of document.querySelectorAll('section')) s.hidden = !s.querySelector('{SHOWN_SECTIONS}')"
            )
            bottom = await page.run("return document.querySelector('main').getBoundingClientRect().bottom")
            screen = Image.open(io.BytesIO(await page.screenshot()))
    return screen.crop((0, 0, screen.width, round(bottom) + 16))


def wrapped(text):
    return "\n".join(textwrap.fill(line, COLUMNS) for line in text.splitlines())


def main():
    if not HAS_CHROMIUM:
        sys.exit(NO_CHROMIUM)
    with GatewayNode(SETTINGS, engine=ENGINE) as node:
        print(f"Sending requests through the gateway for at least {MIN_SECONDS} s", flush=True)
        send_traffic(node)
        status = kvtierctl(node, "status")
        picture = asyncio.run(take_picture(f"http://{load_settings(node.settings).observe.exporter}/"))
    picture.save(PICTURE, optimize=True)
    write_sample("status-after-traffic", "status", wrapped(status))
    print(status)


if __name__ == "__main__":
    main()
