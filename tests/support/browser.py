"""A headless Chromium (Debian's packages chromium and chromium-driver), driven over WebDriver."""

import asyncio
import base64
import contextlib
import json
import shutil

from kvtierd.base.http import http_request
from kvtierd.workload.demo import free_ports

HAS_CHROMIUM = bool(shutil.which("chromedriver") and shutil.which("chromium"))
NO_CHROMIUM = "Chromium is not here (apt-get install chromium chromium-driver)"


class Browser:
    def __init__(self, url, session):
        self._base = f"{url}/session/{session}"

    async def _call(self, path, body=None, method="POST"):
        answer = await http_request(
            self._base + path, method=method, json_body=body, timeout_seconds=30, max_body_bytes=32 * 1024**2
        )
        value = json.loads(answer.body)["value"]
        assert answer.status == 200, value
        return value

    async def open(self, url):
        await self._call("/url", {"url": url})

    async def run(self, script):
        return await self._call("/execute/sync", {"script": script, "args": []})

    async def until(self, script, seconds=15.0):
        for _ in range(int(seconds / 0.1)):
            if value := await self.run(script):
                return value
            await asyncio.sleep(0.1)
        raise AssertionError(f"never true: {script}\n{await self.run('return document.body.innerText')}")

    async def texts(self, selector):
        found = await self.run(f"return [...document.querySelectorAll('{selector}')].map(e => e.innerText)")
        return [" ".join(text.split()) for text in found]

    async def screenshot(self):
        return base64.b64decode(await self._call("/screenshot", method="GET"))

    async def complaints(self):
        return [e["message"] for e in await self._call("/se/log", {"type": "browser"})]

    async def quit(self):
        await self._call("", method="DELETE")


@contextlib.asynccontextmanager
async def browser(folder, width=1200, height=1500):
    (port,) = free_ports(1)
    with (folder / "chromedriver.log").open("wb") as log:
        driver = await asyncio.create_subprocess_exec(
            "chromedriver", f"--port={port}", stdout=log, stderr=log
        )
    url = f"http://127.0.0.1:{port}"
    try:
        for _ in range(100):
            with contextlib.suppress(Exception):
                if json.loads((await http_request(f"{url}/status")).body)["value"]["ready"]:
                    break
            await asyncio.sleep(0.1)
        arguments = [
            "--headless=new", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage", "--no-first-run",
            f"--user-data-dir={folder / 'profile'}", f"--window-size={width},{height}",
            # No internet: every name but ours fails.
            "--host-resolver-rules=MAP * ~NOTFOUND , EXCLUDE 127.0.0.1",
        ]  # fmt: skip
        options = {"args": arguments, "binary": shutil.which("chromium")}
        wish = {
            "browserName": "chrome",
            "goog:chromeOptions": options,
            "goog:loggingPrefs": {"browser": "ALL"},
        }
        answer = await http_request(
            f"{url}/session",
            method="POST",
            json_body={"capabilities": {"alwaysMatch": wish}},
            timeout_seconds=60,
        )
        made = json.loads(answer.body)["value"]
        assert "sessionId" in made, made
        session = Browser(url, made["sessionId"])
        try:
            yield session
        finally:
            await session.quit()
    finally:
        driver.terminate()
        await driver.wait()
