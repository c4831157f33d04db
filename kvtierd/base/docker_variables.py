"""Finds the variables among the options of ``docker run``. Pure, and light: each container's wrapper imports it."""

import re
from collections.abc import Iterable

# Brings the options that set variables to a container's wrapper, as a JSON list: everybody can read a command line.
ENV_OPTIONS_VARIABLE = "KVTIERD_DOCKER_ENV_OPTIONS"
# Names that would change how the wrapper or docker's client works on the host.
CONTAINER_ONLY = re.compile(r"PATH|HOME|TMPDIR|PYTHONPATH|PYTHONHOME|LD_\w+|XDG_\w+")
# --env A, --env=A, -e A, -eA and -e=A. Letters that take no value may come before the e, as in -Pe.
_ENV_OPTION = re.compile(r"--env(?:=(?P<long>.*))?|-(?P<flags>[dPiqt]*)e(?:=?(?P<short>.+))?", re.DOTALL)


def split_off_env_options(options: Iterable[str]) -> tuple[list[str], list[str]]:
    """Returns the other options, and those that set variables. Both keep their order.

    Each of the latter is one word: ``--env=TEXT`` if it was written so, and otherwise ``-e=TEXT``.
    """
    others = []
    env_options = []
    words = iter(options)
    for word in words:
        match = _ENV_OPTION.fullmatch(word)
        if match is None:
            others.append(word)
        elif match["long"] is not None:
            env_options.append(word)
        else:
            env_options.append(f"-e={match['short'] or next(words, '')}")
            if match["flags"]:
                others.append(f"-{match['flags']}")
    return others, env_options


def read_env_options(env_options: Iterable[str]) -> dict[str, str | None]:
    """Returns the variables of options from ``split_off_env_options``. The last of a name wins, as in docker.

    ``None`` stands for the value in the client's own environment.
    """
    variables = {}
    for option in env_options:
        _, _, assignment = option.partition("=")
        name, equals, value = assignment.partition("=")
        variables[name] = value if equals else None
    return variables
