"""kvtierctl join: makes a host a node of a cluster, from its bundle."""

from __future__ import annotations

import asyncio
import tempfile
from pathlib import Path
from typing import Annotated

import typer

from kvtierd.base.files import write_atomic
from kvtierd.cli.common import (
    DEFAULT_SETTINGS,
    JsonOption,
    SettingsOption,
    print_json,
    print_text,
    settings_path,
)
from kvtierd.cluster.certificates.bundle import NodeBundle
from kvtierd.errors import ClusterError, HostError
from kvtierd.host.view import SystemRunner
from kvtierd.settings import Settings, load_settings
from kvtierd.settings.load import check_settings
from kvtierd.settings.sources import DROP_IN_DIRECTORY, drop_ins

SYSTEMCTL_SECONDS = 120.0
SAVED_SUFFIX = ".before-join"


def join(
    file: Annotated[
        Path, typer.Argument(metavar="BUNDLE", help="This host's bundle, from kvtierctl certs bundle.")
    ],
    force: Annotated[
        bool, typer.Option("--force", help="Replace settings that have engines or a cluster of their own.")
    ] = False,
    start: Annotated[bool, typer.Option(help="Enable and start kvtierd.service afterwards.")] = True,
    settings: SettingsOption = None,
    as_json: JsonOption = False,
) -> None:
    """Check a bundle against this host and the peers that run, install its settings and certificates, and start kvtierd.

    Files that it replaces are kept as FILE.before-join. Drop-ins of this host stay. With --settings nothing is started.

    JSON: cluster, node, settings, saved, trusted_by (the peers that answered), started.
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
    wanted = _settings_with(target, files)
    if not force:
        _refuse_to_replace(target, bundle, wanted)
    trusted_by = bundle.check(wanted, ask_peers=True)
    bundle.install_certificates(wanted.cluster.tls)  # the first change to this host: checks belong above
    # In ``bundle.private``, the empty name stands for the main settings file.
    private = {f"{DROP_IN_DIRECTORY}/{name}" if name else target.name for name in bundle.private}
    saved = []
    for name, text in files.items():
        backup = _replace(target.parent / name, text.encode(), private=name in private)
        if backup:
            saved.append(backup)
    # kvtierd.service reads only the default settings file.
    started = start and target == DEFAULT_SETTINGS
    if started:
        for verb in ("enable", "restart"):
            _systemctl(verb)
    if as_json:
        print_json(
            {
                "cluster": bundle.cluster,
                "node": bundle.node,
                "settings": str(target),
                "saved": saved,
                "trusted_by": trusted_by,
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
        next_step,
    )


def _settings_with(target: Path, files: dict[str, str]) -> Settings:
    """The settings that this host would have with these files. Raises ``InvalidSettingsError``."""
    with tempfile.TemporaryDirectory(prefix="kvtierd-join-") as name:
        directory = Path(name)
        (directory / DROP_IN_DIRECTORY).mkdir()
        for drop_in in drop_ins(target):
            (directory / DROP_IN_DIRECTORY / drop_in.name).symlink_to(drop_in)
        for relative, text in files.items():
            write_atomic(directory / relative, text.encode())  # replaces a link, and does not follow it
        return load_settings(directory / target.name)


def _refuse_to_replace(target: Path, bundle: NodeBundle, wanted: Settings) -> None:
    """Raises ``ClusterError`` if the host has settings of its own, unlike the file that the package brings."""
    present = check_settings(target)[0]
    if present is None or present == wanted or not (present.engine or present.cluster.peers):
        return
    if present.cluster.peers:
        bundle.check_cluster(present)
    raise ClusterError(
        f"{target} has other settings than the bundle; nothing was changed",
        hint="--force replaces them and keeps a copy; to renew only the certificate: kvtierctl certs install",
        code="bundle.settings-exist",
    )


def _replace(path: Path, content: bytes, *, private: bool) -> str:
    """Writes the file, with mode 0600 if ``private``. Returns where its former content is kept, or ""."""
    mode = 0o644
    backup = ""
    if path.is_file():
        if path.read_bytes() == content:
            return ""
        mode = path.stat().st_mode & 0o777
        backup = f"{path}{SAVED_SUFFIX}"
        write_atomic(backup, path.read_bytes(), mode=mode)
    write_atomic(path, content, mode=0o600 if private else mode)
    return backup


def _systemctl(verb: str) -> None:
    argv = ("systemctl", verb, "kvtierd.service")
    result = asyncio.run(SystemRunner().run(argv, timeout_seconds=SYSTEMCTL_SECONDS))
    if result.code != 0:
        raise HostError(
            f"the bundle is installed, but {' '.join(argv)} failed",
            why=result.error or result.stderr.strip() or "it did not end in time",
            hint="see journalctl -u kvtierd; then: systemctl enable --now kvtierd",
            code="bundle.not-started",
        )
