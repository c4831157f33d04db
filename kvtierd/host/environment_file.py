"""Formats a service's environment for ``EnvironmentFile=``. Every user of the host can read its ``Environment=``."""

import re
import shlex
from collections.abc import Mapping

ENVIRONMENT_FILE_MODE = 0o600
_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
# A zero byte, and what systemd does not count as UTF-8: undecodable bytes and Unicode's noncharacters.
_PLANE_ENDS = "".join(chr(plane << 16 | end) for plane in range(17) for end in (0xFFFE, 0xFFFF))
_REFUSED_CHARACTER = re.compile(f"[\0\ud800-\udfff\ufdd0-\ufdef{_PLANE_ENDS}]")


def format_environment_file(env: Mapping[str, str]) -> bytes:
    """Returns the content of a file from which systemd reads exactly these variables.

    Raises:
        ValueError: systemd would drop a variable, and write its value into the journal. The message has no value.
    """
    lines = []
    for name, value in env.items():
        if not _NAME.fullmatch(name):
            shown_name, _, _ = name.partition("=")
            raise ValueError(f"systemd takes only letters, digits and _ in a variable's name: {shown_name!r}")
        if _REFUSED_CHARACTER.search(value):
            raise ValueError(f"systemd takes only UTF-8 text without a zero byte as the value of {name}")
        # Single quotes: versions of systemd differ in what a backslash means within double quotes.
        lines.append(f"{name}={shlex.quote(value)}\n")
    return "".join(lines).encode()
