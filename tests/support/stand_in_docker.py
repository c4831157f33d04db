"""A docker client that gives prepared answers and runs nothing. tests/host/test_containers.py has the real one.

It is for what the real one cannot be made to do there: to speak as another version, to report a kill for lack of memory,
and to name a process or a file of a test as a container's.
"""

import json
import sys

_PROGRAM = """
import json, os, sys
words = sys.argv[1:]
with open(sys.argv[0] + ".calls", "a") as calls:
    print(json.dumps(words), file=calls)
if words[0] == "create":
    with open(sys.argv[0] + ".given", "w") as given:
        json.dump([dict(os.environ), sys.stdin.read()], given)
with open(sys.argv[0] + ".answers") as file:
    answers = json.load(file)
code, out, err = next(answer for start, answer in reversed(answers) if " ".join(words).startswith(start))
print(out, end="")
print(err, end="", file=sys.stderr)
sys.exit(code)
"""


class StandInDocker:
    """At first it has every image and no container."""

    def __init__(self, directory):
        self.path = directory / "docker"
        self.path.write_text(f"#!{sys.executable} -IS{_PROGRAM}")
        self.path.chmod(0o755)
        self._answers = []
        self.answer("")
        self.answer("image inspect", json.dumps([{"Id": "sha256:1", "Config": {"Env": None}}]))
        self.answer("create", "c0ffee\n")
        self.complain("container inspect", "Error: No such container: x")

    def answer(self, start, out="", err="", code=0):
        """For the calls that begin with these words; a later answer wins."""
        self._answers.append((start, (code, out, err)))
        self.path.with_suffix(".answers").write_text(json.dumps(self._answers))

    def complain(self, start, err):
        self.answer(start, err=err, code=1)

    def container(self, name, pid=0, hosts="", **state):
        found = {
            "Id": "c0ffee",
            "State": {
                "Status": "running" if pid else "exited",
                "Running": bool(pid),
                "Pid": pid,
                "ExitCode": 0,
            }
            | state,
            "Config": {"Labels": {}},
            "HostConfig": {},
            "HostsPath": str(hosts),
        }
        self.answer(f"container inspect {name}", json.dumps([found]))

    def given_to_create(self):
        """The environment and the standard input of the last ``create``."""
        return json.loads(self.path.with_suffix(".given").read_text())

    def calls(self, verb):
        calls = map(json.loads, self.path.with_suffix(".calls").read_text().splitlines())
        return [words for words in calls if words[0] == verb]
