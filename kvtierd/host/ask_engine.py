"""Script that lists an installed engine's options. Runs in the engine's interpreter, as the engine's user.

Usage: ``PYTHON -c THIS_TEXT '{"start": ["-m", "sglang.launch_server"], "tables": {"OPTION": "PACKAGE/FILE.py"}}'``

The engine is started and interrupted when it parses its arguments: by then its parser has every option, and no card,
port or model has been touched. The keys of JSON options are read from its source without running it. Prints one line of
JSON with the fields of ``EngineProfile``. Needs only Python 3.8 and the standard library.

The values that the parser is to judge come in ``VALUES_VARIABLE``, since every user can read a command line.
"""

from __future__ import annotations

import argparse
import ast
import hashlib
import importlib.util
import json
import os
import runpy
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator
    from typing import Any

MARK = "KVTIERD-ENGINE "
VALUES_VARIABLE = "KVTIERD_OPTION_VALUES"  # a JSON list of [option, value, the value's digest]
MAX_REASON_CHARS = 300


def find_action(parser: argparse.ArgumentParser, name: str) -> argparse.Action | None:
    """Returns the action of the option with this name, or of the only one that it abbreviates."""
    actions = parser._option_string_actions
    fitting = [name] if name in actions else [full for full in actions if full.startswith(name)]
    return actions[fitting[0]] if len(fitting) == 1 else None


def judge_values(parser: argparse.ArgumentParser, values: list[list[str]]) -> dict[str, str]:
    """Returns the ``verdicts`` of ``EngineProfile``. Only an option's type and choices are tried, not its action."""
    verdicts = {}
    for name, value, digest in values:
        action = find_action(parser, name)
        # A FileType would open the file, and might empty it.
        if action is None or action.nargs == 0 or type(action.type).__name__ == "FileType":
            continue
        try:
            parser._check_value(action, parser._get_value(action, value))
            reason = ""
        except argparse.ArgumentError as error:
            reason = " ".join(error.message.split())[:MAX_REASON_CHARS] or "it gives no reason"
        except BaseException:  # no verdict: the engine may only lack its cards here
            continue
        verdicts[f"{list_names(parser, action)[0]} {digest}"] = reason
    return verdicts


def list_names(parser: argparse.ArgumentParser, action: argparse.Action) -> list[str]:
    """Returns all names of an option, also those that the help hides."""
    return [name for name, named in parser._option_string_actions.items() if named is action]


def describe_options(parser: argparse.ArgumentParser) -> list[dict[str, Any]]:
    """Returns the ``EngineOption`` fields of each of the parser's options."""
    options = []
    old = getattr(parser, "_deprecated", ())
    for action in {id(a): a for a in parser._option_string_actions.values()}.values():
        is_old = action in old or bool(getattr(action, "deprecated", False))
        options.append(describe_option(action, list_names(parser, action), is_old))
    return options


def describe_option(action: argparse.Action, names: list[str], deprecated: bool) -> dict[str, Any]:
    """Returns the ``EngineOption`` fields of an argparse action, without those that do not apply.

    A default is kept only if it is a string, number or boolean. A removed option is not also marked as deprecated.
    """
    option: dict[str, Any] = {"names": names}
    if action.nargs != 0:
        option["accepts"] = ["word"]
    if action.choices is not None:
        option["choices"] = [str(choice) for choice in action.choices]
    if action.nargs not in (None, 0):
        option["count"] = str(action.nargs)
    if getattr(action, "error_message", None):
        option["removed"] = str(getattr(action, "error_message"))  # noqa: B009 - only some have it
    elif deprecated or type(action).__name__.startswith("Deprecated"):
        option["deprecated"] = str(getattr(action, "new_flag", None) or "")
    if isinstance(action.default, (bool, int, float, str)) and action.default != argparse.SUPPRESS:
        option["default"] = action.default
    return option


def find_subparser(parser: argparse.ArgumentParser, words: list[str]) -> argparse.ArgumentParser:
    """Returns the parser of the innermost subcommand that these words name, else ``parser`` itself."""
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for word in words:
                if word in action.choices:
                    return find_subparser(action.choices[word], words)
    return parser


def capture_parser(start: list[str]) -> argparse.ArgumentParser | None:
    """Runs the program in this process up to its argument parsing, and returns its parser. argparse stays patched."""
    reached: list[argparse.ArgumentParser] = []

    # A BaseException, so that an "except Exception" in the engine does not catch it.
    class ParserReachedError(BaseException):
        pass

    def keep_parser_and_stop(self: argparse.ArgumentParser, *_: object) -> None:
        """Stands in for ``parse_known_args``."""
        reached.append(find_subparser(self, start))
        raise ParserReachedError

    # parse_args calls this method too. It is never restored, since the process ends after one answer.
    setattr(argparse.ArgumentParser, "parse_known_args", keep_parser_and_stop)  # noqa: B010 - mypy refuses the plain way
    try:
        if start[0] == "-m":
            sys.argv = start[1:]
            runpy.run_module(start[1], run_name="__main__", alter_sys=True)
        else:
            sys.argv = start
            runpy.run_path(start[0], run_name="__main__")
    except ParserReachedError:
        pass
    return reached[-1] if reached else None


def find_package_files(path: str) -> Iterator[str]:
    """Yields the installed Python files at ``package/file.py`` or below ``package/directory``, without importing."""
    package, _, rest = path.partition("/")
    spec = importlib.util.find_spec(package)
    for home in (spec.submodule_search_locations or []) if spec else []:
        place = os.path.join(home, rest)
        if place.endswith(".py") and os.path.exists(place):
            yield place
        for directory, _, names in os.walk(place):
            yield from (os.path.join(directory, name) for name in sorted(names) if name.endswith(".py"))


def fingerprint_files(paths: list[str]) -> dict[str, Any]:
    """Returns each path's SHA-256 under ``fingerprints``, and the files' times under ``modified_ns``.

    A path has the form ``package/file.py``. A file that is not installed gets the fingerprint "".

    The times tell when a cached answer is outdated.
    """
    fingerprints = dict.fromkeys(paths, "")
    modified_ns = {}
    for path in paths:
        for file in find_package_files(path):
            modified_ns[file] = os.stat(file).st_mtime_ns
            with open(file, "rb") as stream:
                fingerprints[path] = hashlib.sha256(stream.read()).hexdigest()
    return {"fingerprints": fingerprints, "modified_ns": modified_ns}


def scan_json_option_keys(paths: str) -> dict[str, Any]:
    """Scans the source files at ``paths``, separated by blanks, for the JSON keys of an option.

    Returns ``keys`` (fields and names that are looked up), ``refused`` (with the messages), and ``strict`` (whether
    other names are forbidden).
    """
    keys: set[str] = set()
    refused: dict[str, str] = {}
    strict = False
    for file in (file for path in paths.split() for file in find_package_files(path)):
        with open(file, encoding="utf-8") as stream:
            nodes = list(ast.walk(ast.parse(stream.read())))
        forbids = any(forbids_extra_fields(node) for node in nodes)
        strict = strict or forbids
        # Skip nested conditions: they reject a key only in combination with another.
        inner = {id(n) for o in nodes if isinstance(o, ast.If) for part in o.body for n in ast.walk(part)}
        for node in nodes:
            keys.update(
                name for name in possible_dict_keys(node) if isinstance(name, str) and name.isidentifier()
            )
            if forbids and isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name):
                keys.add(node.target.id)
            elif (
                isinstance(node, ast.If)
                and id(node) not in inner
                and (reason := message_of_raise(node.body[0]))
            ):
                # A key is refused by 'if "key" in table: raise ...'. Of an "or", only the first part is read.
                either = isinstance(node.test, ast.BoolOp) and isinstance(node.test.op, ast.Or)
                test = node.test.values[0] if either else node.test  # type: ignore[attr-defined]
                if isinstance(test, ast.Compare) and isinstance(test.ops[0], ast.In):
                    refused.update(
                        {name: reason for name in possible_dict_keys(test) if isinstance(name, str)}
                    )
    return {"keys": sorted(keys - set(refused)), "refused": refused, "strict": strict}


def forbids_extra_fields(node: ast.AST) -> bool:
    """Returns whether the node is pydantic's ``extra="forbid"``, or a class with vLLM's ``@config``, which implies it."""
    if isinstance(node, ast.keyword):
        return node.arg == "extra" and getattr(node.value, "value", "") == "forbid"
    return isinstance(node, ast.ClassDef) and any(
        getattr(d, "id", "") == "config" for d in node.decorator_list
    )


def possible_dict_keys(node: ast.AST) -> list[Any]:
    """Returns the constants in this AST node that are, or may later be, used as dictionary keys."""
    candidates: list[ast.AST] = []
    if isinstance(node, ast.Call) and getattr(node.func, "attr", "").startswith(("get", "pop")):
        candidates = list(node.args[:1])
    elif isinstance(node, ast.Call) and getattr(node.func, "id", "") not in {"getattr", "hasattr", "setattr"}:
        # A helper that is given the table and then the key: read_value(config, "key", default).
        candidates = [key for at, key in enumerate(node.args[1:]) if is_config_variable(node.args[at])]
    elif isinstance(node, ast.Subscript):
        candidates = [node.slice]
    elif isinstance(node, ast.Compare) and isinstance(node.ops[0], (ast.In, ast.NotIn)):
        candidates = [node.left]
    elif isinstance(node, ast.Assign):
        candidates = [node.value]
    elif isinstance(node, (ast.Set, ast.Tuple, ast.List)):
        candidates = list(node.elts)
    return [
        getattr(candidate, "value", None) for candidate in candidates if isinstance(candidate, ast.Constant)
    ]


def is_config_variable(node: ast.AST) -> bool:
    """Returns whether the node is a variable or attribute whose name ends in "config"."""
    name: str = getattr(node, "id", "") or getattr(node, "attr", "")
    return name.endswith("config")


def message_of_raise(statement: ast.stmt) -> str:
    """Returns the joined string constants of a ``raise`` statement; "" for any other statement."""
    if not isinstance(statement, ast.Raise):
        return ""
    constants = (
        getattr(node, "value", None) for node in ast.walk(statement) if isinstance(node, ast.Constant)
    )
    return " ".join(text for text in constants if isinstance(text, str))


def main() -> None:
    """Prints the engine's profile as one marked JSON line and exits. The engine's own output goes to stderr."""
    request = json.loads(sys.argv[1])
    values = json.loads(os.environ.pop(VALUES_VARIABLE, "[]"))
    answer = os.dup(1)
    os.dup2(2, 1)
    result: dict[str, Any] = {
        "tables": {n: scan_json_option_keys(path) for n, path in request.get("tables", {}).items()}
    }
    if request.get("files"):
        result.update(fingerprint_files(request["files"]))
    try:
        parser = capture_parser(request["start"])
        result["options"] = describe_options(parser) if parser else []
        if parser is None or not result["options"]:
            result["problem"] = "it does not read its arguments with argparse"
        elif values:
            result["verdicts"] = judge_values(parser, values)
    except BaseException as error:
        result["problem"] = f"{type(error).__name__}: {error}"
    os.write(answer, f"\n{MARK}{json.dumps(result)}\n".encode())
    os._exit(0)  # threads of the engine's libraries would block a normal exit


if __name__ == "__main__":
    main()
