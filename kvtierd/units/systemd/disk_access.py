"""``grant|revoke USER DISK...``: edits one user's entry in the access control list of device files.

systemd runs it as root before and after a unit, by path: it uses the standard library only. Not every host has setfacl.
"""

import os
import pwd
import struct
import sys
from pathlib import Path

_ATTRIBUTE = "system.posix_acl_access"
_VERSION = struct.pack("<I", 2)
_ENTRY = struct.Struct("<HHI")  # tag, permissions, id; see acl(5)
_OWNER = 0x01
_USER = 0x02
_GROUP = 0x04
_MASK = 0x10
_OTHERS = 0x20
_NO_ID = 2**32 - 1
_READ_WRITE = 6


def set_access(disk: str, uid: int, *, allowed: bool) -> None:
    """Lets the user read and write the file, or takes that back. Other entries stay."""
    if _ATTRIBUTE in os.listxattr(disk):
        stored = _ENTRY.iter_unpack(os.getxattr(disk, _ATTRIBUTE)[len(_VERSION) :])
        entries = {(tag, who): bits for tag, bits, who in stored if tag != _MASK}
    else:
        mode = Path(disk).stat().st_mode
        entries = {(_OWNER, _NO_ID): mode >> 6, (_GROUP, _NO_ID): mode >> 3, (_OTHERS, _NO_ID): mode}
    entries.pop((_USER, uid), None)
    if allowed:
        entries[_USER, uid] = _READ_WRITE
    if any(who != _NO_ID for _, who in entries):
        entries[_MASK, _NO_ID] = _READ_WRITE
    packed = (_ENTRY.pack(tag, bits & 7, who) for (tag, who), bits in sorted(entries.items()))
    os.setxattr(disk, _ATTRIBUTE, _VERSION + b"".join(packed))


def main(verb: str, user: str, *disks: str) -> None:
    """Grants or revokes the user's access to the disks, and exits with a message on failure.

    A disk that is gone needs no revoking.
    """
    try:
        uid = int(user) if user.isdigit() else pwd.getpwnam(user).pw_uid
        for disk in disks:
            if verb == "grant" or Path(disk).exists():
                set_access(disk, uid, allowed=verb == "grant")
    except (KeyError, OSError) as error:
        sys.exit(f"cannot {verb} the access of user {user} to {', '.join(disks)}: {error}")


if __name__ == "__main__":
    main(*sys.argv[1:])
