"""kvtierctl join: makes a host a node of a cluster, from its bundle."""

import asyncio
import itertools
import os
import stat
import tempfile
import tomllib
from pathlib import Path
from typing import Annotated

import typer

from kvtierd.base.accounts import SETTINGS_FILE_MODE, new_settings_owner
from kvtierd.base.files import write_atomic
from kvtierd.base.openat import opener
from kvtierd.cli.common import (
    DEFAULT_SETTINGS,
    JsonOption,
    SettingsOption,
    print_json,
    print_text,
    settings_path,
    warn_of_ignored,
)
from kvtierd.cli.interruption import set_interrupt_notice
from kvtierd.cli.revisions.verbs import ALLOWED_TEXT
from kvtierd.cluster.certificates.bundle import NodeBundle
from kvtierd.errors import ClusterError, HostError
from kvtierd.host.view import SystemRunner
from kvtierd.revisions.main_file import allow_revisions, deny_revisions
from kvtierd.settings import Settings, load_settings
from kvtierd.settings.load import check_drop_in, check_settings
from kvtierd.settings.sources import DROP_IN_DIRECTORY, drop_ins

SYSTEMCTL_SECONDS = 120.0
SAVED_SUFFIX = ".before-join"


def join(
    context: typer.Context,
    file: Annotated[
        Path, typer.Argument(metavar="BUNDLE", help="This host's bundle, from kvtierctl certs bundle.")
    ],
    force: Annotated[
        bool,
        typer.Option(
            "--force",
            help="Replace settings that have engines, a cluster or mistakes, and drop-ins of the same name.",
        ),
    ] = False,
    start: Annotated[bool, typer.Option(help="Enable and start kvtierd.service afterwards.")] = True,
    revisions: Annotated[
        bool,
        typer.Option(
            help="Let kvtierctl apply --cluster change this host, which makes the CA's key root here."
        ),
    ] = True,
    settings: SettingsOption = None,
    as_json: JsonOption = False,
) -> None:
    """Check a bundle against this host and the peers that run, install its settings and certificates, and start kvtierd.

    Settings, key and certificates that it replaces are kept as FILE.before-join. Drop-ins of this host stay, unless
    the bundle has one of the same name and --force is given. With --settings nothing is started.

    JSON: cluster, node, settings, saved, trusted_by (the peers that answered), revisions (they are allowed), started.
    """
    bundle = NodeBundle.read(file)
    target = settings_path(settings)[0].absolute()
    if bundle.settings is None:
        raise ClusterError(
            f"{file} has certificates only",
            hint="make it from settings without [node] name and address; to renew: kvtierctl certs install",
            code="bundle.no-settings",
        )
    files = {target.name: bundle.settings} | {
        f"{DROP_IN_DIRECTORY}/{n}": t for n, t in bundle.drop_ins.items()
    }
    wanted = _preview_settings(target, files)
    if not force:
        _check_settings_replaceable(target, bundle, wanted)
    trusted_by = bundle.check(wanted, ask_peers=True)
    tls = wanted.cluster.tls
    contents = {target.parent / name: text for name, text in files.items()}
    contents |= {Path(tls.ca): bundle.ca, Path(tls.key): bundle.key, Path(tls.cert): bundle.certificate}
    # The first change to this host: checks belong above. Nothing is replaced until all copies are made.
    set_interrupt_notice(
        "this host may have only a part of the bundle, or its kvtierd may not run yet",
        "run the same command again",
    )
    saved = [_back_up_file(path) for path, text in contents.items() if _has_other_content(path, text)]
    bundle.install_certificates(tls)
    # In ``bundle.private``, the empty name stands for the main settings file.
    private = {f"{DROP_IN_DIRECTORY}/{name}" if name else target.name for name in bundle.private}
    for name, text in files.items():
        _write_if_changed(target.parent / name, text, private=name in private)
    if revisions:
        allow_revisions(target)
    else:
        deny_revisions(target)
    # kvtierd.service reads only the default settings file.
    started = start and target == DEFAULT_SETTINGS
    if start and not started:
        warn_of_ignored(context, f"with other settings than {DEFAULT_SETTINGS}", "start")
    if started:
        for verb in ("enable", "restart"):
            _run_systemctl(verb)
    if as_json:
        print_json(
            {
                "cluster": bundle.cluster,
                "node": bundle.node,
                "settings": str(target),
                "saved": saved,
                "trusted_by": trusted_by,
                "revisions": revisions,
                "started": started,
            }
        )
        return
    if started:
        next_step = "kvtierd is started; kvtierctl peers shows the cluster"
    elif target == DEFAULT_SETTINGS:
        next_step = "start it: systemctl enable --now kvtierd"
    else:
        next_step = f"start it: kvtierd --settings {target}"
    print_text(
        f"this host is {bundle.node} of cluster {bundle.cluster}; its settings are in {target}",
        *(f"what was there is kept in {backup}" for backup in saved),
        f"{', '.join(trusted_by)} would accept its certificate"
        if trusted_by
        else "no other node answers yet",
        *([f"{ALLOWED_TEXT}; kvtierctl revisions deny ends that"] if revisions else []),
        next_step,
    )


def _preview_settings(target: Path, files: dict[str, str]) -> Settings:
    """Returns the settings that this host would have with these files. Raises ``InvalidSettingsError``.

    ``files`` maps paths relative to ``target``'s directory to texts. The host's other drop-ins count too.
    """
    with tempfile.TemporaryDirectory(prefix="kvtierd-join-") as name:
        directory = Path(name)
        (directory / DROP_IN_DIRECTORY).mkdir()
        for drop_in in drop_ins(target):
            (directory / DROP_IN_DIRECTORY / drop_in.name).symlink_to(drop_in)
        for relative, text in files.items():
            write_atomic(directory / relative, text.encode())  # replaces a link, and does not follow it
        return load_settings(directory / target.name)


def _check_settings_replaceable(target: Path, bundle: NodeBundle, wanted: Settings) -> None:
    """Raises ``ClusterError`` if the host's settings differ from the bundle's and have engines, peers or mistakes.

    Also raises if a drop-in differs from the bundle's of that name. The file that the package brings passes.
    """
    present, problems = check_settings(target)
    if present is None:
        # A join that was interrupted leaves the bundle's own file, perhaps without the drop-ins that make it valid.
        if _has_other_content(target, bundle.settings or "") and not _is_dispensable(target):
            raise _settings_exist_error(f"{target} has settings that cannot be read", why=problems[0].message)
    elif present != wanted and (present.engine or present.cluster.peers):
        if present.cluster.peers:
            bundle.check_cluster(present)
        raise _settings_exist_error(f"{target} has other settings than the bundle")
    for name, text in bundle.drop_ins.items():
        drop_in = target.parent / DROP_IN_DIRECTORY / name
        if _has_other_content(drop_in, text):
            raise _settings_exist_error(
                f"{drop_in} has other settings than the bundle's drop-in of that name"
            )


def _is_dispensable(file: Path) -> bool:
    """Returns whether a settings file, without the drop-ins, has no mistake, no engine and no peers."""
    _, problems = check_drop_in(file)
    if problems:
        return False
    tables = tomllib.loads(file.read_text(encoding="utf-8-sig"))
    return not tables.get("engine") and not tables.get("cluster", {}).get("peers")


def _settings_exist_error(what: str, why: str = "") -> ClusterError:
    return ClusterError(
        f"{what}; nothing was changed",
        why=why,
        hint="--force replaces them and keeps a copy; to renew only the certificate: kvtierctl certs install",
        code="bundle.settings-exist",
    )


def _read_if_exists(path: Path) -> bytes | None:
    """Returns the file's content, or ``None`` if the file is missing. Raises ``HostError`` if it is unreadable."""
    try:
        with open(path, "rb", opener=opener) as file:
            return file.read()
    except FileNotFoundError:
        return None
    except OSError as error:
        raise HostError(
            f"{path} cannot be read, so no copy of it can be kept: {error.strerror}",
            hint="run it as root, or move that file away",
            code="bundle.not-saved",
        ) from None


def _has_other_content(path: Path, text: str) -> bool:
    """Returns whether the file exists and differs from ``text``."""
    return _read_if_exists(path) not in {None, text.encode()}


def _back_up_file(path: Path) -> str:
    """Copies the file to FILE.before-join, and returns that path. The copy of an earlier join gets a number."""
    backup = Path(f"{path}{SAVED_SUFFIX}")
    if _read_if_exists(backup) not in {None, _read_if_exists(path)}:
        numbered = (Path(f"{backup}.{number}") for number in itertools.count(1))
        _copy_file(backup, next(name for name in numbered if not name.exists()))
    _copy_file(path, backup)
    return str(backup)


def _copy_file(source: Path, destination: Path) -> None:
    """Copies the file atomically with its mode and, as root, its owner, so that the copy is as private."""
    status = source.stat()
    owner = (status.st_uid, status.st_gid) if os.geteuid() == 0 else None
    write_atomic(destination, _read_if_exists(source) or b"", mode=status.st_mode & 0o777, owner=owner)


def _write_if_changed(path: Path, text: str, *, private: bool) -> None:
    """Writes the file unless it already has this text.

    A file that was closed to other users keeps its mode and, as root, its owner. Any other becomes 0640 root:kvtierd.
    With ``private``, only the owner can read the written file.
    """
    if _read_if_exists(path) == text.encode():
        return
    mode = SETTINGS_FILE_MODE
    owner = new_settings_owner()
    status = path.stat() if path.exists() else None
    if status is not None and not status.st_mode & stat.S_IROTH:
        mode = status.st_mode & 0o777
        owner = (status.st_uid, status.st_gid) if os.geteuid() == 0 else None
    write_atomic(path, text.encode(), mode=0o600 if private else mode, owner=owner)


def _run_systemctl(verb: str) -> None:
    """Runs ``systemctl VERB kvtierd.service``, and raises ``HostError`` if that fails."""
    argv = ("systemctl", verb, "kvtierd.service")
    result = asyncio.run(SystemRunner().run(argv, timeout_seconds=SYSTEMCTL_SECONDS))
    if result.code != 0:
        raise HostError(
            f"the bundle is installed, but {' '.join(argv)} failed",
            why=result.error or result.stderr.strip() or "it did not end in time",
            hint="see journalctl -u kvtierd; then: systemctl enable --now kvtierd",
            code="bundle.not-started",
        )
