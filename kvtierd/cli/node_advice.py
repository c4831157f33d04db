"""Rewrites the commands in another node's texts, so that they work when followed on this one."""

import re

_VERBS_WITH_UNIT = frozenset({"logs", "start", "stop", "restart", "drain"})
_VERBS_WITH_NODE = _VERBS_WITH_UNIT | {"status", "why"}
_VERBS_FOR_ANY_NODE = frozenset({"switchover", "engines"})
_COMMAND = re.compile(r"(?<![\w/-])(?P<program>kvtierctl|systemctl|journalctl) (?P<verb>-{0,2}[a-z][\w-]*)")
# The ways in which a clause says by itself where its command runs.
_PLACE_AFTER = re.compile(r"--node\b|--cluster\b|\bthere\b|\bon (?!this\b|standby\b|its\b)\w")
_PLACE_BEFORE = re.compile(r"(?:\bon (?!this\b)[\w. -]+|\bthere)[:,)] (?:run )?$")
_CLAUSE_END = re.compile(r"[;:()]|\. |, | (?:says|shows|has|lists|restarts|brings) ")


def address_commands(text: str, node: str) -> str:
    """Returns the text with ``--node`` in each command that takes it, and "(on NODE)" before the other commands.

    A command that already says where it runs is left alone, so a second pass changes nothing.
    """

    def address(command: re.Match[str]) -> str:
        rest_of_clause = _CLAUSE_END.split(text[command.end() :], maxsplit=1)[0]
        has_place = _PLACE_AFTER.search(rest_of_clause) or _PLACE_BEFORE.search(text, 0, command.start())
        verb = command["verb"] if command["program"] == "kvtierctl" else ""
        only_names_verb = verb in _VERBS_WITH_UNIT and not rest_of_clause  # as the cause of an event does
        if has_place or only_names_verb or verb in _VERBS_FOR_ANY_NODE:
            return command[0]
        return f"{command[0]} --node {node}" if verb in _VERBS_WITH_NODE else f"(on {node}) {command[0]}"

    return _COMMAND.sub(address, text)
