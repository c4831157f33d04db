"""Processes on a recorded host."""

from tests.unit.doctor.fake_host import written


def process(root, pid, ppid, comm, *argv, env=None, state="S", cgroup=None):
    stat = f"{pid} ({comm}) {state} {ppid} {pid} {pid} 0 -1 0 0 0 0 0 1 1 0 0 20 0 1 0 5000 0 0\n"
    files = {
        f"/proc/{pid}/stat": stat,
        f"/proc/{pid}/cmdline": b"".join(a.encode() + b"\0" for a in (argv or (comm,))),
    }
    if env is not None:
        files[f"/proc/{pid}/environ"] = b"".join(e.encode() + b"\0" for e in env)
    if cgroup:
        files[f"/proc/{pid}/cgroup"] = cgroup
    written(root, files)


SERVE = ("/usr/bin/python3", "/usr/local/bin/vllm", "serve", "/m")
