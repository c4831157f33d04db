"""Works out what a systemd service runs: the command, with its user, directory and variables. Blocking."""

import contextlib
import dataclasses
import grp
import os
import posixpath
import pwd
import re
import shlex
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from kvtierd.command_lines.docker import read_docker_line
from kvtierd.command_lines.unit_file import Assignment, parse_environment_file
from kvtierd.plan.environment import is_search_path
from kvtierd.tools.importing.directives import (
    describe_dropped_directives,
    directive_faults,
    resource_settings,
)
from kvtierd.tools.importing.found_engine import read_referenced_file, unknown_input_error
from kvtierd.tools.importing.given_files import GivenFiles
from kvtierd.tools.importing.invocation import Invocation
from kvtierd.tools.importing.service_files import (
    MAX_NAMED_FILES,
    ServiceFiles,
    check_text_length,
    is_user_unit_directory,
    list_visible_entries,
    load_service,
)
from kvtierd.tools.importing.setup_commands import SYSTEM_PATH
from kvtierd.tools.shell.budget import ExpansionBudget
from kvtierd.tools.shell.unit_words import DirectiveReader, name_specifiers

# What a command finds for ${PATH} and the like, unless the unit sets them.
_SEARCH_PATHS: Final = {
    "PATH": SYSTEM_PATH,
    "LD_LIBRARY_PATH": "",
    "PYTHONPATH": "",
}
_SYSTEM_SPECIFIERS: Final = {"t": "/run", "S": "/var/lib", "C": "/var/cache", "L": "/var/log", "E": "/etc"}


class ImportedService(NamedTuple):
    """What a service runs.

    Attributes:
        commands: Those of ``ExecStartPre`` that make a container, and then those of ``ExecStart``.
        login_variables: What systemd sets for ``User``. Scripts may use them, but kvtierd sets its own.
    """

    commands: list[Invocation]
    login_variables: Mapping[str, str]

    def without_login_variables(self, engine: Invocation) -> Invocation:
        """Returns the engine without the variables that systemd set for ``User``; a container's is unchanged."""
        if engine.container is not None:  # it has only what was passed on purpose
            return engine
        env = {name: value for name, value in engine.env.items() if self.login_variables.get(name) != value}
        return dataclasses.replace(engine, env=env)


def read_service(path: Path, files: GivenFiles, budget: ExpansionBudget) -> ImportedService:
    """Returns the commands that a given unit file runs, with its drop-ins and environment files applied.

    Raises ``KvtierError`` (``import.unknown``) with the lines that stop the import.
    """
    try:
        service = load_service(path, {given: files.texts[given] for given in files.paths})
        if faults := list(directive_faults(service.unit)):
            raise unknown_input_error(faults)
        return _ServiceReader(service, files, budget).read()
    except ValueError as error:
        raise unknown_input_error([str(error)]) from None


class _ServiceReader:
    def __init__(self, service: ServiceFiles, files: GivenFiles, budget: ExpansionBudget) -> None:
        self._service = service
        self._unit = service.unit
        self._files = files
        self._sources = [Path(file) for file in (service.unit.file, *service.unit.drop_ins) if file]
        self._remarks = list(service.remarks)
        self._directive_reader = DirectiveReader(
            name_specifiers(service.name) if service.name else {}, budget, self._remarks
        )
        self._is_user_unit = is_user_unit_directory(service.directory)
        self._user = self._find_user()  # "" if the unit names none
        self._account = _find_passwd_entry(self._user or "root")
        self._directive_reader.specifiers |= self._manager_specifiers()

    def read(self) -> ImportedService:
        """Returns the service's commands, each with its user, directory, variables, limits and remarks."""
        own_variables = self._read_variables()
        login = {name: value for name, value in self._login_variables().items() if name not in own_variables}
        unset = {
            word
            for line in self._unit.all("UnsetEnvironment")
            for word in self._directive_reader.read_words(line)
        }
        env = {
            name: value
            for name, value in (login | own_variables).items()
            if name not in unset and f"{name}={value}" not in unset
        }
        commands = [
            (line, self._directive_reader.read_command(line, _SEARCH_PATHS | env))
            for line in self._command_lines()
        ]
        settings = resource_settings(self._unit, self._remarks)
        context = Invocation(
            "",
            (),
            env,
            directory=self._working_directory(),
            remarks=(
                *self._remarks,
                *self._user_remarks(),
                *self._lost_group_remarks(),
                *describe_dropped_directives(self._unit),
            ),
            sources=tuple(dict.fromkeys(self._sources)),
            settings=settings,
            disable_command=self._format_disable_command(),
        ).with_user(self._user)
        invocations = []
        for line, command in commands:
            invocation = dataclasses.replace(context, where=line.where, argv=command.words)
            if command.ignores_user and invocation.user and not self._is_user_unit:
                invocation = invocation.with_user("root").with_remark(
                    "its prefix + or ! makes it run as root, in spite of User"
                )
            invocations.append(invocation)
        return ImportedService(invocations, login)

    def _command_lines(self) -> list[Assignment]:
        """Returns the ``ExecStartPre`` lines that make a container, and then the ``ExecStart`` lines.

        Raises ``ValueError`` if there is no ``ExecStart``, or a second one that systemd refuses.
        """
        starts = self._unit.all("ExecStart")
        kind = self._unit.last("Type")
        if not starts:
            raise ValueError(f"{self._unit.file}: this unit has no ExecStart")
        if starts[1:] and (kind is None or kind.value != "oneshot"):
            raise ValueError(
                f"{starts[1].where}: systemd refuses a second ExecStart; an empty ExecStart= above it removes the first"
            )
        before = self._unit.all("ExecStartPre")
        return [*(line for line in before if read_docker_line(line.value.lstrip("-+").split())), *starts]

    def _find_user(self) -> str:
        """Returns the unit's ``User``, else the account whose home has this user unit, else "".

        Raises ``ValueError`` for an invalid name, or for a user unit whose owner is not known.
        """
        directory = self._service.directory
        if line := self._unit.last("User"):
            user = self._directive_reader.read_text(line)
            if not re.fullmatch(r"\w[\w.@-]{0,255}", user, re.ASCII):
                raise ValueError(
                    f"{line.where}: User is not the name of an account; systemd keeps quotes and comments"
                )
            return user
        if self._is_user_unit:
            home = re.sub(r"/\.(config|local/share)/systemd/user$", "", str(directory))
            if owners := [entry.pw_name for entry in pwd.getpwall() if entry.pw_dir == home]:
                return owners[0]
        # A copy has lost its directory. This target is then the only sign that root may not have run it.
        is_for_login = any("default.target" in line.value.split() for line in self._unit.all("WantedBy"))
        is_of_system = re.match(r"/(etc|run|lib|usr(/local)?/lib)/systemd/", str(directory))
        if self._is_user_unit or (is_for_login and not is_of_system):
            raise ValueError(
                f"{self._unit.file}: this looks like a unit for systemctl --user, and whose it is is not known;"
                " add User=NAME or User=root under [Service]"
            )
        return ""

    def _manager_specifiers(self) -> dict[str, str]:
        """Returns the known values of the specifiers that depend on who runs systemd, such as %t and %h, by letter."""
        specifiers = {} if self._is_user_unit else dict(_SYSTEM_SPECIFIERS)
        # %h and %u mean whoever runs systemd. Beside another User, their author has probably not meant root.
        if self._account and (self._is_user_unit or self._account.pw_uid == 0):
            specifiers |= {
                "h": self._account.pw_dir,
                "u": self._account.pw_name,
                "U": str(self._account.pw_uid),
            }
        return specifiers

    def _login_variables(self) -> dict[str, str]:
        """Returns ``HOME``, ``USER`` and ``LOGNAME`` of the unit's user; empty without a user that this host has."""
        if not self._user or self._account is None:
            return {}
        return {"HOME": self._account.pw_dir, "USER": self._account.pw_name, "LOGNAME": self._account.pw_name}

    def _working_directory(self) -> str:
        """Returns ``WorkingDirectory``; by default the home for a user unit, and ``/`` for any other.

        An unknown home gives "". Raises ``ValueError`` unless the value is ``~`` or a plain absolute path.
        """
        home = self._account.pw_dir if self._account else ""
        line = self._unit.last("WorkingDirectory")
        if line is None:
            return home if self._is_user_unit else "/"
        return home if line.value.removeprefix("-") == "~" else self._parse_path(line)

    def _parse_path(self, line: Assignment) -> str:
        """Returns the directive's path without a leading ``-``. Raises ``ValueError`` unless it is plain and absolute."""
        path = self._directive_reader.read_text(line).removeprefix("-")
        if not path.startswith("/") or re.search(r"[ \t][#;]|\$", path):
            raise ValueError(
                f"{line.where}: {line.key} must be an absolute path, without quotes, variables or a comment"
            )
        return posixpath.normpath(path)

    def _read_variables(self) -> dict[str, str]:
        """Returns the variables of ``Environment`` and ``EnvironmentFile``; the files win, wherever they stand.

        Adds a remark for each value with a ``$`` reference, which systemd does not expand. Raises ``ValueError`` for
        too many files, or an unreadable one.
        """
        variables = [
            each
            for line in self._unit.all("Environment")
            for each in self._directive_reader.read_variables(line)
        ]
        files = [
            (path, line)
            for line in self._unit.all("EnvironmentFile")
            for path in self._glob_environment_files(line)
        ]
        if len(files) > MAX_NAMED_FILES:
            raise ValueError(f"{self._unit.file}: it has more than {MAX_NAMED_FILES} environment files")
        for path, line in files:
            variables += self._read_environment_file(path, line)
        effective = {variable.key: variable for variable in variables}
        for name, variable in effective.items():
            if re.search(r"(^|[:/ ])\$[{(A-Z]", variable.value):
                outcome = "but kvtierd does" if is_search_path(name) else "nor does kvtierd"
                self._remarks.append(f"{variable.where}: systemd does not expand the $ in {name}, {outcome}")
        return {name: variable.value for name, variable in effective.items()}

    def _glob_environment_files(self, line: Assignment) -> list[Path]:
        """Returns the files that an ``EnvironmentFile`` pattern matches, or else the path itself.

        Raises ``ValueError`` for a relative path, or a pattern in a directory's name.
        """
        path = Path(self._parse_path(line))
        if re.search(r"[*?[]", str(path.parent)):
            raise ValueError(f"{line.where}: a pattern for directories is not read; name each file")
        if not re.search(r"[*?[]", path.name):
            return [path]
        return [entry for entry in list_visible_entries(path.parent) if entry.match(path.name)] or [path]

    def _read_environment_file(self, path: Path, line: Assignment) -> list[Assignment]:
        """Returns the variables of an environment file, or of its given copy, and adds that file to the sources.

        A missing optional file gives a remark and no variables. Any other unreadable file raises ``ValueError``.
        """
        if given := self._files.find(str(path), "/", exclude=()):
            if given.absolute() != path:
                self._remarks.append(f"{line.where}: {given} is taken for {path}")
            path = given
        text = self._files.texts[given] if given else read_referenced_file(path, Path(line.file))
        if text is not None:
            self._sources.append(path)
            variables = parse_environment_file(str(path), check_text_length(path, text))
            return [self._directive_reader.validate_variable(variable) for variable in variables]
        if not _is_missing(path):
            raise ValueError(
                f"{line.where}: {path} is not UTF-8 text, or you or the unit's owner may not read it"
            )
        if not line.value.startswith("-"):
            raise ValueError(f"{line.where}: {path} is not on this host; give a copy of it as a further file")
        self._remarks.append(
            f"{line.where}: the optional {path} is not on this host; if the engine has it, give a copy as a further file"
        )
        return []

    def _user_remarks(self) -> Iterator[str]:
        """Yields a remark if this host lacks the unit's user, and one on the variables that a user unit loses."""
        if self._account is None:
            yield f"{self._unit.file}: this host has no user {self._user}; make it before the engine starts here"
        if self._is_user_unit:
            yield f"{self._unit.file}: the variables that systemctl --user show-environment lists are not taken over"

    def _lost_group_remarks(self) -> Iterator[str]:
        """Yields a remark for each directive that names a group which the account is not in.

        kvtierd gives an engine the groups of its account, and no others.
        """
        own = set()
        if self._account is not None:
            for gid in os.getgrouplist(self._account.pw_name, self._account.pw_gid):
                own.add(str(gid))
                with contextlib.suppress(KeyError):
                    own.add(grp.getgrgid(gid).gr_name)
        user = self._user or "root"
        for line in (*self._unit.all("Group")[-1:], *self._unit.all("SupplementaryGroups")):
            if lost := [group for group in self._directive_reader.read_words(line) if group not in own]:
                yield (
                    f"{line.where}: {line.key} is dropped, and the engine gets the groups of {user};"
                    f" if it needs more: usermod -aG {shlex.quote(','.join(lost))} {user}"
                )

    def _format_disable_command(self) -> str:
        name = shlex.quote(self._service.name or "NAME.service")
        if self._is_user_unit:
            return f"systemctl --user disable --now {name}   # logged in as {self._user}"
        return f"systemctl disable --now {name}"


def _find_passwd_entry(user: str) -> pwd.struct_passwd | None:
    try:
        return pwd.getpwuid(int(user)) if user.isdigit() else pwd.getpwnam(user)
    except KeyError:
        return None


def _is_missing(path: Path) -> bool:
    """Returns whether the path is known not to exist; false in a directory that the caller cannot enter."""
    try:
        path.stat()
    except OSError as error:
        return isinstance(error, FileNotFoundError | NotADirectoryError)
    return False
