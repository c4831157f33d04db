"""install.py ARGUMENT...: runs ``uv pip install --no-deps ARGUMENT...`` for this interpreter's environment.

pip takes several times as long. uv reads none of its settings, so it gets those that a mirror needs.
"""

from __future__ import annotations

import ast
import os
import ssl
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

SECTIONS = ("global", "install", ":env:")  # of pip's settings; a later one overrides an earlier


def main(arguments: list[str]) -> int:
    settings = read_pip_settings()
    uv = Path(sys.executable).with_name("uv")
    command = [str(uv), "pip", "install", "--python", sys.executable, "--no-deps", *arguments]
    command += ["--index-strategy", "unsafe-best-match"]  # asks all indexes, as pip does
    if settings.get("no-index", "").lower() in {"1", "on", "t", "true", "y", "yes"}:
        command.append("--no-index")
    return subprocess.call(command, env=os.environ | mirror_variables(settings))


def read_pip_settings() -> dict[str, str]:
    """Returns what pip's files and variables set for an installation."""
    lines = subprocess.check_output([sys.executable, "-m", "pip", "config", "list"], text=True).splitlines()
    return {
        name.removeprefix(f"{section}."): ast.literal_eval(value)
        for section in SECTIONS
        for name, _, value in (line.partition("=") for line in lines)
        if name.startswith(f"{section}.")
    }


def mirror_variables(settings: Mapping[str, str]) -> dict[str, str]:
    """Returns uv's variables for the settings. They are no options, since a URL may hold a password."""

    def setting(name: str) -> str:
        return " ".join(map(os.path.expanduser, settings.get(name, "").split()))

    # pip skips a directory that is gone, and uv would fail.
    places = [place for place in setting("find-links").split() if "://" in place or Path(place).exists()]
    authorities = os.environ.get("REQUESTS_CA_BUNDLE") or os.environ.get("CURL_CA_BUNDLE")
    variables = {
        "UV_DEFAULT_INDEX": setting("index-url"),
        "UV_INDEX": setting("extra-index-url"),
        "UV_FIND_LINKS": ",".join(places),
        "UV_INSECURE_HOST": setting("trusted-host"),
        "UV_HTTP_TIMEOUT": (setting("default-timeout") or setting("timeout")).partition(".")[0],
        "HTTP_PROXY": setting("proxy"),
        "HTTPS_PROXY": setting("proxy"),
        "SSL_CLIENT_CERT": setting("client-cert"),
        "SSL_CERT_FILE": setting("cert") or authorities or ssl.get_default_verify_paths().cafile,
    }
    return {name: value for name, value in variables.items() if value}


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
