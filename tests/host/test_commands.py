"""How the sandboxed services run npu-smi and docker."""

COMMANDS = "/run/kvtierd/commands"
TRY_THE_RUNNER = """
import asyncio
from kvtierd.host.service_runner import ServiceRunner
from kvtierd.host.view import SystemRunner

def run(*argv, timeout_seconds=60, **options):
    return asyncio.run(ServiceRunner(SystemRunner()).run(argv, timeout_seconds=timeout_seconds, **options))

kinds = run("stat", "-L", "--format=%F %U %a", *(f"/proc/self/fd/{fd}" for fd in (0, 2)), user="nobody")
assert kinds.stdout.splitlines() == ["character special file root 666", "regular empty file root 600"], kinds
assert run("printenv", "TOKEN", env={"TOKEN": 'a "$b'}, user="nobody").stdout.strip() == 'a "$b'
assert run("sh", "-c", "echo no >&2; exit 3").describe().endswith("exit 3: no")
assert run("sh", "-c", "head -c 2M /dev/zero; sleep 600").truncated
assert run("sleep", "600", timeout_seconds=0.5).timed_out
"""
# As SELinux does, it lets a shell do what it refuses to a service.
REFUSES_SERVICES = """#!/bin/sh
if [ -n "$INVOCATION_ID" ]; then echo "Failed to start transient service unit: Access denied" >&2; exit 1; fi
exec /usr/bin/systemd-run "$@"
"""


def test_a_command_gets_only_files_and_leaves_nothing(host):
    host.run("/usr/lib/kvtierd/bin/python", "-c", TRY_THE_RUNNER)
    assert list(host.path(COMMANDS).iterdir()) == []
    host.until(lambda: not host.run("systemctl", "list-units", "--no-legend", "run-kvtierd-*"), 30)


def test_doctor_sees_from_a_shell_what_only_a_service_is_refused(host):
    def doctor():
        return host.call("kvtierctl", "doctor", "--only", "systemd.commands", "--json")

    host.until(lambda: "gets their output" in doctor().stdout, 30)  # on a busy machine it may run out of time
    host.write("/usr/local/bin/systemd-run", REFUSES_SERVICES, 0o755)
    try:
        host.until(lambda: "npu-smi info -l: exit 1: Failed to start" in doctor().stdout, 30)
    finally:
        host.run("rm", "/usr/local/bin/systemd-run")
    assert host.cards.claims() == []
