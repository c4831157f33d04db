"""Looks up user accounts, and decides who owns a unit's files and as whom root runs untrusted programs."""

import grp
import os
import pwd
import stat

from kvtierd.base.memcache_home import is_own_python
from kvtierd.base.openat import stat_components
from kvtierd.errors import HostError

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

# The gid of "nogroup" or "nobody".
NO_GROUP = 65534
# Its members may use the control socket and read the settings.
OPERATORS_GROUP = "kvtierd"
SETTINGS_FILE_MODE = 0o640


class Account:
    """A user of this host with its groups.

    Attributes:
        name: For messages.
        owner: The uid and gid, for chown.
        ids: The uid, the gid and then the groups.
        popen_arguments: Keyword arguments for ``subprocess`` to run a child as this user.
    """

    def __init__(self, name: str, uid: int, gid: int, groups: list[int]) -> None:
        self.name = name
        self.owner = uid, gid
        self.ids = [uid, gid, *groups]
        self.popen_arguments: dict[str, Any] = {"user": uid, "group": gid, "extra_groups": groups}


def find_account(user: str) -> Account:
    """Returns the account with this name or number.

    Raises:
        HostError: ``host.no-user``.
    """
    try:
        entry = pwd.getpwuid(int(user)) if user.isdigit() else pwd.getpwnam(user)
    except KeyError:
        raise HostError(
            f"there is no user {user!r} on this host",
            hint="make it, or change user in the settings",
            code="host.no-user",
        ) from None
    groups = os.getgrouplist(entry.pw_name, entry.pw_gid)
    return Account(entry.pw_name, entry.pw_uid, entry.pw_gid, groups)


def file_owner(user: str | None) -> Account | None:
    """Returns the owner for the files of this user's unit; ``None`` (no chown) for root, or if we are not root.

    Raises:
        HostError: ``host.no-user``.
    """
    account = None if user is None or os.geteuid() != 0 else find_account(user)
    return account if account and account.owner[0] else None


def find_operators_gid() -> int | None:
    """Returns the gid of ``OPERATORS_GROUP``; ``None`` on a host without that group."""
    try:
        return grp.getgrnam(OPERATORS_GROUP).gr_gid
    except KeyError:
        return None


def new_settings_owner() -> tuple[int, int] | None:
    """Returns root's uid and the operators' gid; ``None`` (no chown) without that group, or if we are not root."""
    gid = find_operators_gid()
    return (0, gid) if gid is not None and os.geteuid() == 0 else None


def account_for_program(program: str, user: str | None = None) -> Account | None:
    """Returns the account to run a program as: ``user``, else the first non-root owner along the program's path.

    ``None`` means the current user, and is always the result unless this process runs as root.

    Programs without a directory are found on root's own PATH, and kvtierd's own interpreters are trusted already.

    Raises:
        HostError: ``host.no-user``.
    """
    if os.geteuid() != 0 or user is not None or "/" not in program or is_own_python(program):
        return file_owner(user)
    owner_uid = next((component.st_uid for component in stat_components(program) if component.st_uid), 0)
    try:
        return find_account(str(owner_uid)) if owner_uid else None
    except HostError:  # files of another host or from outside of a container
        return Account(f"user {owner_uid}", owner_uid, NO_GROUP, [])


def find_non_root_writer(program: str) -> str:
    """Returns who besides root can write to a program or a directory on its path, such as "user 7"; else ""."""
    for component in stat_components(program):
        if component.st_uid:
            return f"user {component.st_uid}"
        # 0o002: others may write; 0o020: the group may. In a sticky directory, users replace only their own entries.
        if component.st_mode & 0o002 and not component.st_mode & stat.S_ISVTX:
            return "everybody"
        if component.st_mode & 0o020 and component.st_gid:
            return f"group {component.st_gid}"
    return ""
