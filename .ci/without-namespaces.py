"""without-namespaces.py COMMAND...: runs a command as a default container does: no unshare, mount or nft."""

import ctypes
import errno
import os
import struct
import sys

# The numbers of unshare, setns and mount.
REFUSED_CALLS = {"x86_64": (272, 308, 165), "aarch64": (97, 268, 40)}
CAP_NET_ADMIN = 12
PR_CAPBSET_DROP = 24
PR_SET_SECCOMP = 22
PR_SET_NO_NEW_PRIVS = 38
SECCOMP_MODE_FILTER = 2
SECCOMP_RET_ERRNO = 0x0005_0000
SECCOMP_RET_ALLOW = 0x7FFF_0000
BPF_LOAD_WORD = 0x20
BPF_JUMP_IF_EQUAL = 0x15
BPF_RETURN = 0x06

_libc = ctypes.CDLL(None, use_errno=True)


def _instruction(operation: int, value: int, *, skip_if_false: int = 0) -> bytes:
    return struct.pack("HBBI", operation, 0, skip_if_false, value)


def _install_filter() -> None:
    instructions = [_instruction(BPF_LOAD_WORD, 0)]  # the number of the system call
    for number in REFUSED_CALLS[os.uname().machine]:
        instructions.append(_instruction(BPF_JUMP_IF_EQUAL, number, skip_if_false=1))
        instructions.append(_instruction(BPF_RETURN, SECCOMP_RET_ERRNO | errno.EPERM))
    instructions.append(_instruction(BPF_RETURN, SECCOMP_RET_ALLOW))
    code = ctypes.create_string_buffer(b"".join(instructions))
    program = struct.pack("HP", len(instructions), ctypes.addressof(code))
    _libc.prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    _libc.prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, program, 0, 0)


_libc.prctl(PR_CAPBSET_DROP, CAP_NET_ADMIN, 0, 0, 0)  # it fails without root, who alone has that
_install_filter()
if _libc.unshare(0) == 0:  # without flags it succeeds for everybody, unless the filter works
    sys.exit("without-namespaces.py: this kernel does not filter system calls")
os.execvp(sys.argv[1], sys.argv[1:])  # noqa: S606
