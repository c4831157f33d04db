"""install.py ARGUMENT...: installs into this interpreter's environment, like ``pip install --no-deps ARGUMENT...``.

uv does it several times as fast, but reads none of pip's settings. So they are passed on to it, and pip does the job
if the environment has no uv or uv fails.
"""

from __future__ import annotations

import ast
import os
import ssl
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

PIP = (sys.executable, "-m", "pip", "--disable-pip-version-check")
UV = Path(sys.executable).with_name("uv")
SECTIONS = ("global", "install", ":env:")  # of pip's settings; a later one overrides an earlier
# For uv they go into the environment, since the URL of an index or a proxy may hold a password.
VARIABLES_OF_SETTING = {
    "index-url": ("UV_DEFAULT_INDEX",),
    "extra-index-url": ("UV_INDEX",),
    "trusted-host": ("UV_INSECURE_HOST",),
    "proxy": ("HTTP_PROXY", "HTTPS_PROXY"),
    "retries": ("UV_HTTP_RETRIES",),
}


def main(arguments: Sequence[str]) -> int:
    if UV.exists():
        if install_with_uv(arguments):
            return 0
        print("kvtierd: uv has failed, so pip installs them, which takes longer", flush=True)
    return subprocess.call([*PIP, "install", "--progress-bar", "off", "--no-deps", *arguments])


def install_with_uv(arguments: Sequence[str]) -> bool:
    """Returns whether it has succeeded."""
    settings = read_pip_settings()
    if settings is None:
        return False
    command = [str(UV), "pip", "install", "--python", sys.executable, "--no-deps", *arguments]
    command += ["--index-strategy", "unsafe-best-match"]  # asks all indexes, as pip does
    if is_on(settings.get("no-index", "")):
        command.append("--no-index")
    if "no-cache-dir" in settings:  # pip takes any value for yes
        command.append("--no-cache")
    try:
        return subprocess.call(command, env={**os.environ, **translate_settings(settings)}) == 0
    except OSError:  # such as a program for another C library
        return False


def read_pip_settings() -> dict[str, str] | None:
    """Returns what pip's files and variables set for an installation, or ``None`` if pip cannot tell."""
    listed = subprocess.run([*PIP, "config", "list"], capture_output=True, text=True, check=False)
    if listed.returncode:
        return None
    lines = (line.partition("=") for line in listed.stdout.splitlines())
    values = {name: value for name, _, value in lines}
    return {
        name.removeprefix(f"{section}."): ast.literal_eval(value)
        for section in SECTIONS
        for name, value in values.items()
        if name.startswith(f"{section}.")
    }


def translate_settings(settings: Mapping[str, str]) -> dict[str, str]:
    """Returns the variables that make uv use pip's mirrors, local wheels, proxy and certificates."""
    variables = {
        variable: " ".join(value.split())
        for name, value in settings.items()
        for variable in VARIABLES_OF_SETTING.get(name, ())
    }
    places = settings.get("find-links", "").split()
    variables["UV_FIND_LINKS"] = ",".join(expand_home(place) for place in places)
    variables["SSL_CLIENT_CERT"] = expand_home(settings.get("client-cert", ""))
    variables["SSL_CERT_FILE"] = expand_home(settings.get("cert") or find_authorities())
    if timeout_seconds := settings.get("default-timeout") or settings.get("timeout"):
        variables["UV_HTTP_TIMEOUT"] = timeout_seconds.partition(".")[0]
    return {name: value for name, value in variables.items() if value}


def find_authorities() -> str:
    """Returns the file of certificate authorities that the environment or the system names, or ""."""
    named = os.environ.get("REQUESTS_CA_BUNDLE") or os.environ.get("CURL_CA_BUNDLE")
    return named or ssl.get_default_verify_paths().cafile or ""


def expand_home(place: str) -> str:
    return os.path.expanduser(place)  # noqa: PTH111 - a Path would spoil a URL


def is_on(value: str) -> bool:
    return value.lower() in {"1", "on", "t", "true", "y", "yes"}


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
