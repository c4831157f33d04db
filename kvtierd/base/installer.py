"""Finds or fetches a Python, and installs libraries for it, with uv.

``make setup`` runs this file by its path, before there is an environment and with whichever Python the machine has::

    installer.py python VERSION DIRECTORY     prints the path that ``find_python`` returns
    installer.py install PYTHON ARGUMENT...   runs ``uv pip install --no-deps ARGUMENT...``
"""

from __future__ import annotations

import ast
import importlib.util
import os
import shutil
import ssl
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

STEP_SECONDS = 1800  # a download of 100 MB at 500 kbit/s
PIP_SECTIONS = ("global", "install", ":env:")  # a later one overrides an earlier
SHOWN_LINES = 10
MICROMAMBA_PAGE = "https://mamba.readthedocs.io/en/latest/installation/micromamba-installation.html"


class InstallError(Exception):
    """A step has failed. ``why`` is the end of the program's output."""

    def __init__(self, message: str, why: str, hint: str) -> None:
        super().__init__(message)
        self.why = why
        self.hint = hint


def find_python(version: str, directory: Path, say: Callable[[str], None]) -> str:
    """Returns the path of CPython X.Y: one that is installed, else one that uv fetches, else micromamba.

    micromamba puts it into ``directory``. ``say`` is told of each download.

    Raises:
        InstallError: there is none, and none can be fetched.
    """
    fetched = directory / "bin" / f"python{version}"
    is_fetched = directory / ".complete"
    if is_fetched.exists():
        return str(fetched)
    request = f"cpython-{version}+gil"
    find = [find_uv(), "python", "find", "--system", "--no-project", "--resolve-links", request]
    found = _run(find)
    if found.returncode == 0:
        return found.stdout.strip()
    say(f"Fetching Python {version} with uv")
    # Where GitHub cannot be reached, retries only delay micromamba.
    attempt = _run([find_uv(), "python", "install", "--no-bin", request], {"UV_HTTP_RETRIES": "0"})
    if attempt.returncode == 0:
        return _run(find).stdout.strip()
    if shutil.which("micromamba"):
        say(f"Fetching Python {version} with micromamba, since uv could not")
        shutil.rmtree(directory, ignore_errors=True)  # micromamba refuses what an interrupted fetch has left
        create = ["micromamba", "create", "--yes", "--quiet", "--prefix", str(directory.absolute())]
        attempt = _run([*create, "--override-channels", "--channel", "conda-forge", f"python={version}"])
        if attempt.returncode == 0:
            is_fetched.touch()
            return str(fetched)
    raise InstallError(
        f"Python {version} is not installed, and could not be fetched",
        _last_lines(attempt),
        f"put python{version} on PATH, or micromamba, which fetches it from conda-forge: {MICROMAMBA_PAGE}",
    )


def make_environment(python: str, directory: Path) -> None:
    """Makes an empty virtual environment, in place of whatever is there. Raises ``InstallError``."""
    done = _run([find_uv(), "venv", "--no-project", "--clear", "--python", python, str(directory)])
    if done.returncode:
        raise InstallError(f"cannot make {directory}", _last_lines(done), "remove it, and try again")


def install(python: str, arguments: Sequence[str]) -> None:
    """Installs exactly these requirements for that interpreter. Raises ``InstallError``.

    pip takes several times as long. uv reads none of pip's settings, so it gets those that a mirror needs.
    """
    settings = read_pip_settings()
    command = [find_uv(), "pip", "install", "--python", python, "--no-deps", *arguments]
    command += ["--index-strategy", "unsafe-best-match"]  # asks all indexes, as pip does
    if settings.get("no-index", "").lower() in {"1", "on", "t", "true", "y", "yes"}:
        command.append("--no-index")
    done = _run(command, mirror_variables(settings))
    if done.returncode:
        raise InstallError(
            f"cannot install the libraries for {python}",
            _last_lines(done),
            "give pip's settings a mirror, or a directory of wheels: PIP_NO_INDEX=1 PIP_FIND_LINKS=DIRECTORY",
        )


def find_uv() -> str:
    """Returns the uv of this interpreter's environment, else the one on PATH."""
    return shutil.which("uv", path=Path(sys.executable).parent) or "uv"


def read_pip_settings() -> dict[str, str]:
    """Returns what pip's files and variables set for an installation; nothing in an environment without pip."""
    if importlib.util.find_spec("pip") is None:
        return {}
    lines = _run([sys.executable, "-m", "pip", "config", "list"]).stdout.splitlines()
    return {
        name.removeprefix(f"{section}."): ast.literal_eval(value)
        for section in PIP_SECTIONS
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


def _run(command: list[str], variables: Mapping[str, str] | None = None) -> subprocess.CompletedProcess[str]:
    """Runs a program. One that is missing or takes too long counts as failed."""
    environment = {**os.environ, **(variables or {})}
    try:
        return subprocess.run(
            command, env=environment, capture_output=True, text=True, timeout=STEP_SECONDS, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        return subprocess.CompletedProcess(command, 1, "", str(error))


def _last_lines(done: subprocess.CompletedProcess[str]) -> str:
    return "\n".join(done.stderr.strip().splitlines()[-SHOWN_LINES:])


def main(verb: str, subject: str, *arguments: str) -> None:
    try:
        if verb == "python":
            print(find_python(subject, Path(arguments[0]), lambda text: print(text, file=sys.stderr)))
        else:
            install(subject, arguments)
    except InstallError as error:
        sys.exit(f"{error}:\n{error.why}\nTo go on, {error.hint}")


if __name__ == "__main__":
    main(*sys.argv[1:])
