"""A script that runs the installed kvtierctl, of any release, many times in one process: its start takes longest.

It reads a JSON list of command lines, and prints a list with the exit code and output of each.
"""

import contextlib
import io
import json
import sys

from kvtierd.cli import main


def run(arguments):
    output = io.StringIO()
    errors = io.StringIO()
    code = 0
    with contextlib.redirect_stdout(output), contextlib.redirect_stderr(errors):
        try:
            main(arguments)
        except SystemExit as ended:
            code = ended.code or 0
    return {"code": code, "output": output.getvalue(), "errors": errors.getvalue()}


if __name__ == "__main__":
    print(json.dumps([run(arguments) for arguments in json.load(sys.stdin)]))
