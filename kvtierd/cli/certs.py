"""kvtierctl certs: a small certificate authority for the nodes. Needs no daemon."""

import dataclasses
import os
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvtierd.base.wording import pluralize
from kvtierd.cli.common import (
    CaOption,
    JsonOption,
    SettingsOption,
    load_selected_settings,
    print_json,
    print_text,
    settings_path,
)
from kvtierd.cli.completion import node_names
from kvtierd.cli.from_disk import load_settings_for_reading
from kvtierd.errors import UsageError

if TYPE_CHECKING:
    from kvtierd.cluster.certificates.authority import CertificateAuthority, CertificateDescription
    from kvtierd.cluster.certificates.validation import CertificateProblem
    from kvtierd.settings import ClusterSettings, Settings

certs_app = typer.Typer(help="Manage the certificates for mutual TLS between nodes.", no_args_is_help=True)


@certs_app.command()
def init(
    directory: Annotated[
        Path, typer.Argument(metavar="DIR", help="Directory for ca.pem and ca.key; created if missing.")
    ],
    days: Annotated[int, typer.Option(help="How long the authority is valid.")] = 3650,
    force: Annotated[
        bool, typer.Option("--force", help="Replace an existing CA; its certificates become invalid.")
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Create a certificate authority. Do it once per cluster, on a machine you trust; ca.key never goes to the nodes.

    JSON: certificate, key (files), not_after, fingerprint_sha256.
    """
    from kvtierd.cluster.certificates import authority as certs

    certs.make_authority(directory, days=days, force=force)
    (description,) = certs.describe_certificates(directory / certs.CA_CERTIFICATE)
    key = directory / certs.CA_KEY
    if as_json:
        print_json(
            {
                "certificate": description.file,
                "key": str(key),
                "not_after": description.not_after,
                "fingerprint_sha256": description.fingerprint_sha256,
            }
        )
        return
    print_text(
        f"{description.file}   goes to every node as /etc/kvtierd/tls/ca.pem; valid until {description.not_after[:10]}"
    )
    print_text(f"{key}   stays here: whoever has it can be any node")


@certs_app.command()
def issue(
    name: Annotated[
        str | None,
        typer.Argument(
            metavar="[NAME]", help="Node name, as in the settings' peers.", autocompletion=node_names
        ),
    ] = None,
    every: Annotated[
        bool,
        typer.Option(
            "--all", "-a", help="For every peer of the settings that has none in the directory yet."
        ),
    ] = False,
    address: Annotated[
        list[str] | None, typer.Option(help="The node's address, repeatable; default: the peer's.")
    ] = None,
    cluster: Annotated[
        str | None, typer.Option(help="The cluster's name; default: from the settings.")
    ] = None,
    ca: CaOption = Path(),
    out: Annotated[
        Path | None,
        typer.Option("--output", "--out", metavar="DIR", help="Where to write; default: where ca.pem is."),
    ] = None,
    days: Annotated[int, typer.Option(help="How long the certificates are valid.")] = 825,
    force: Annotated[bool, typer.Option("--force", help="Replace existing certificates.")] = False,
    settings: SettingsOption = None,
    as_json: JsonOption = False,
) -> None:
    """Issue the certificate and the key of a node, or of every node.

    Writes NAME.pem and NAME.key. On the node they belong in /etc/kvtierd/tls as node.pem and node.key, beside ca.pem.

    JSON: authority, certificates [{node, certificate, key, dns_names, ip_addresses, not_after, written}].
    """
    from kvtierd.cluster.certificates import authority as certs

    # Exactly one of the two is needed, so below a ``name`` of None means --all.
    if every == (name is not None):
        raise UsageError("say for whom: a node's name, or --all")
    if every and address:
        raise UsageError("--address is for one node; --all takes the addresses from the settings")
    cluster_settings = _load_cluster_settings(settings, needed=every or cluster is None)
    wanted = _addresses_by_node(name, address, cluster_settings)
    cluster_name = cluster or (cluster_settings.name if cluster_settings else "")
    authority = certs.CertificateAuthority.load(ca)
    directory = out or ca
    issued = _issue_certificates(
        authority, wanted, cluster_name, directory, days=days, force=force, keep=every
    )
    if as_json:
        print_json({"authority": str(ca / certs.CA_CERTIFICATE), "certificates": issued})
        return
    for entry in issued:
        verb = "written" if entry["written"] else "kept"
        print_text(
            f"{entry['node']}: {entry['certificate']}, {entry['key']} {verb}, valid until {entry['not_after'][:10]}"
        )
        if entry["shortened"]:
            print_text("    not longer, since the authority ends then")
    print_text(
        "",
        f"on each node, in /etc/kvtierd/tls: ca.pem from {ca / certs.CA_CERTIFICATE}, NAME.pem as node.pem,",
        "NAME.key as node.key (owner root, mode 0600)",
    )


@certs_app.command()
def bundle(
    names: Annotated[
        list[str] | None,
        typer.Argument(metavar="[NAME]...", help="Nodes; default: all peers.", autocompletion=node_names),
    ] = None,
    ca: CaOption = Path(),
    trust: Annotated[
        list[Path] | None,
        typer.Option(
            metavar="FILE", help="A further CA's ca.pem to trust, while the CA is replaced; repeatable."
        ),
    ] = None,
    out: Annotated[
        Path | None, typer.Option("--output", metavar="DIR", help="Where to write; default: where ca.pem is.")
    ] = None,
    days: Annotated[int, typer.Option(help="How long the certificates are valid.")] = 825,
    settings: SettingsOption = None,
    as_json: JsonOption = False,
) -> None:
    """Write NAME.bundle for each node: the settings, and a new certificate and key. Its mode is 0600.

    On a new host kvtierctl join installs it. On a node of the cluster kvtierctl certs install renews from it.
    A drop-in with engines or [node], and without [cluster], goes only into the bundle of this machine.

    JSON: bundles [{node, file, not_after, has_settings, left_out}].
    """
    from cryptography.hazmat.primitives.serialization import Encoding

    from kvtierd.cluster.certificates import authority as certs
    from kvtierd.cluster.certificates.bundle import NodeBundle
    from kvtierd.cluster.certificates.validation import resolve_node_name

    file = settings_path(settings)[0]
    loaded = load_selected_settings(settings)
    addresses = {peer.name: peer.address for peer in loaded.cluster.peers}
    if not addresses or loaded.cluster.insecure:
        raise UsageError(
            f"{file} describes no cluster with TLS", hint="write [cluster] mode and peers, without insecure"
        )
    if unknown := [name for name in names or () if name not in addresses]:
        raise UsageError(
            f"{', '.join(unknown)} is not among the peers: {', '.join(addresses)}",
            hint=f"add it to [cluster] peers in {file} first",
        )
    authority = certs.CertificateAuthority.load(ca)
    files = [ca / certs.CA_CERTIFICATE, *(trust or ())]
    trusted = dict.fromkeys(
        c.public_bytes(Encoding.PEM).decode() for f in files for c in certs.read_certificates(f)
    )
    written = []
    for node in names or addresses:
        issued = authority.issue(node, loaded.cluster.name, [addresses[node]], days=days)
        node_bundle = NodeBundle(
            cluster=loaded.cluster.name,
            node=node,
            ca="".join(trusted),
            certificate=issued.certificate_pem.decode(),
            key=issued.key_pem.decode(),
        )
        left_out = node_bundle.add_settings(
            file, addresses[node], of_this_machine=node == resolve_node_name(loaded)
        )
        path = (out or ca) / f"{node}.bundle"
        node_bundle.write(path)
        until = f"{issued.certificate.not_valid_after_utc:%Y-%m-%dT%H:%M:%SZ}"
        written.append(
            {
                "node": node,
                "file": str(path),
                "not_after": until,
                "has_settings": bool(node_bundle.settings),
                "left_out": left_out,
            }
        )
        if not as_json:
            without = "" if node_bundle.settings else "; without the settings, whose [node] is another one"
            print_text(
                f"{node}: {path}, valid until {until[:10]}{without}",
                *(f"    without {name}, which has this machine's engines or [node]" for name in left_out),
            )
    if as_json:
        print_json({"bundles": written})
    else:
        print_text(
            "",
            "Each holds a private key: copy it to its node only, and delete it afterwards.",
            "On a new host: kvtierctl join NAME.bundle. To renew: kvtierctl certs install NAME.bundle.",
        )


@certs_app.command()
def install(
    file: Annotated[Path, typer.Argument(metavar="BUNDLE", help="This node's bundle.")],
    force: Annotated[
        bool, typer.Option("--force", help="Do not ask the peers whether they trust it.")
    ] = False,
    settings: SettingsOption = None,
    as_json: JsonOption = False,
) -> None:
    """Renew this node's certificate, key and CA from its bundle. The settings stay, and nothing restarts.

    JSON: node, not_after, trusted_by (the peers that answered).
    """
    from kvtierd.cluster.certificates import authority as certs
    from kvtierd.cluster.certificates.bundle import NodeBundle

    new = NodeBundle.read(file)
    loaded = load_selected_settings(settings)
    trusted_by = new.check(loaded, ask_peers=not force)
    new.install_certificates(loaded.cluster.tls)
    # ``describe_certificates`` raises for a file without a certificate, and the node's own is the first in its file.
    until = certs.describe_certificates(Path(loaded.cluster.tls.cert))[0].not_after
    if as_json:
        print_json({"node": new.node, "not_after": until, "trusted_by": trusted_by})
    else:
        peers = (
            f"; {', '.join(trusted_by)} would accept it"
            if trusted_by
            else "; no peer was asked or has answered"
        )
        print_text(f"the certificate of {new.node} is installed, valid until {until[:10]}{peers}")


@certs_app.command()
def show(
    files: Annotated[
        list[Path] | None, typer.Argument(metavar="[FILE]...", help="PEM files; default: this node's own.")
    ] = None,
    settings: SettingsOption = None,
    as_json: JsonOption = False,
) -> None:
    """Show certificates: subject, validity and issuer. Exit 1 when one is not valid now.

    Without FILE: those that the settings name for the cluster, the exporter and the gateway, and what is wrong with them.

    JSON: certificates [{file, subject, issuer, dns_names, ip_addresses, authority, not_before, not_after, days_left,
    valid, key, serial, fingerprint_sha256}], problems [{code, message, hint, fatal}].
    """
    from kvtierd.cluster.certificates import authority as certs

    problems: list[CertificateProblem] = []
    if not files:
        # Without any settings, nothing can be shown: their mistakes are the answer.
        files, problems = _find_own_certificates(
            load_settings_for_reading(settings) or load_selected_settings(settings)
        )
    shown = [entry for file in files for entry in certs.describe_certificates(file)]
    if as_json:
        print_json(
            {
                "certificates": [dataclasses.asdict(entry) for entry in shown],
                "problems": [dataclasses.asdict(problem) for problem in problems],
            }
        )
    else:
        lines = [line for entry in shown for line in ("", *_format_certificate(entry))]
        for problem in problems:
            lines += ["", f"{'WRONG' if problem.fatal else 'note'}: {problem.message}"]
            lines += [f"    do: {problem.hint}"] if problem.hint else []
        # Each entry begins with an empty line, which the first one does not need.
        print_text(*lines[1:] or ["the settings name no certificate"])
    if any(not entry.valid for entry in shown) or any(problem.fatal for problem in problems):
        raise typer.Exit(1)


def _find_own_certificates(settings: Settings) -> tuple[list[Path], list[CertificateProblem]]:
    """Returns the readable certificate files of this node, and the problems. A denied access is not a fatal one."""
    from kvtierd.cluster.certificates.validation import find_certificate_problems, find_file_problem

    served = []
    if settings.observe.tls is not None:
        served += [settings.observe.tls.ca, settings.observe.tls.cert]
    if settings.gateway is not None and settings.gateway.tls_cert_file:
        served.append(settings.gateway.tls_cert_file)
    names = dict.fromkeys([settings.cluster.tls.ca, settings.cluster.tls.cert, *served])
    problems = []
    found = find_certificate_problems(settings)
    # Only notes: the gateway may run on other nodes.
    unreadable = [problem for problem in map(find_file_problem, served) if problem and problem not in found]
    for problem in (*found, *(dataclasses.replace(problem, fatal=False) for problem in unreadable)):
        if problem.access_denied:
            problems.append(dataclasses.replace(problem, fatal=False, hint="run this as root to check it"))
        else:
            problems.append(problem)
    return [Path(name) for name in names if os.access(name, os.R_OK, effective_ids=True)], problems


def _load_cluster_settings(option: Path | None, *, needed: bool) -> ClusterSettings | None:
    """Returns the settings' ``[cluster]`` table.

    If no file is named and the default file is missing, raises ``UsageError`` if ``needed``, else returns ``None``.
    """
    file, is_explicit = settings_path(option)
    if not is_explicit and not file.exists():
        if not needed:
            return None
        raise UsageError(
            f"there are no settings ({file}) to take the cluster's name and its peers from",
            hint="name the file with --settings FILE; or for a single node give NAME, --cluster and --address",
        )
    return load_selected_settings(option).cluster


def _addresses_by_node(
    name: str | None, addresses: list[str] | None, cluster_settings: ClusterSettings | None
) -> dict[str, tuple[str, ...]]:
    """Returns the addresses of each node that needs a certificate: ``name``, or all peers if that is ``None``.

    Raises ``UsageError`` if all peers are wanted and there are none, or if ``name`` has no ``addresses`` and the
    settings list only other peers.
    """
    peers: dict[str, tuple[str, ...]] = (
        {p.name: (p.address,) for p in cluster_settings.peers} if cluster_settings else {}
    )
    if name is None:
        if not peers:
            raise UsageError(
                "the settings name no peers", hint="write [cluster] peers, or issue for one NAME"
            )
        return peers
    if addresses:
        return {name: tuple(addresses)}
    if peers and name not in peers:
        raise UsageError(
            f"{name} is not among the peers: {', '.join(peers)}",
            hint="correct the name, or give its --address if it is still to be added",
        )
    return {name: peers.get(name, ())}


def _issue_certificates(
    authority: CertificateAuthority,
    addresses_by_node: dict[str, tuple[str, ...]],
    cluster: str,
    directory: Path,
    *,
    days: int,
    force: bool,
    keep: bool,
) -> list[dict[str, Any]]:
    """Writes a certificate and a private key for each node, and returns the entries for --json.

    Without ``force``, an existing file raises before anything is written; but with ``keep``, a node that has both files
    from this authority keeps them. Raises ``UsageError`` for a node whose certificate would be named ca.pem.
    """
    from kvtierd.cluster.certificates import authority as certs
    from kvtierd.endpoint.peers.names import certificate_names

    files = {node: (directory / f"{node}.pem", directory / f"{node}.key") for node in addresses_by_node}
    for node, pair in files.items():
        certificate_names(node, cluster)  # validate all before the first is written
        if pair[0].name == certs.CA_CERTIFICATE:
            raise UsageError(f"a certificate for {node} would be named like the authority's: rename the node")
    existing = {node for node, pair in files.items() if all(file.exists() for file in pair)}
    # With ``keep`` (--all), a node that has both files keeps them. Any other existing file is refused unless ``force``.
    already_issued = existing if keep and not force else set()
    for node in already_issued:
        authority.check_issued_to_node(files[node][0], node, cluster)
    certs.check_files_absent(
        [file for node, pair in files.items() if node not in already_issued for file in pair], force=force
    )
    entries = []
    for node, (certificate_file, key_file) in files.items():
        shortened = False
        if node not in already_issued:
            issued = authority.issue(node, cluster, addresses_by_node[node], days=days)
            certs.write_certificate_and_key(
                certificate_file, issued.certificate_pem, key_file, issued.key_pem
            )
            shortened = issued.shortened
        description = certs.describe_certificates(certificate_file)[0]
        entries.append(
            {
                "node": node,
                "certificate": str(certificate_file),
                "key": str(key_file),
                "dns_names": list(description.dns_names),
                "ip_addresses": list(description.ip_addresses),
                "not_after": description.not_after,
                "shortened": shortened,
                "written": node not in already_issued,
            }
        )
    return entries


def _format_certificate(entry: CertificateDescription) -> list[str]:
    if entry.valid:
        state = f"valid until {entry.not_after[:10]}, {pluralize(entry.days_left, 'whole day')} left"
    elif entry.days_left < 0:
        state = f"EXPIRED on {entry.not_after[:10]}"
    else:
        state = f"NOT VALID before {entry.not_before}"
    return [
        entry.file,
        f"  subject      {entry.subject}{' (authority)' if entry.authority else ''}",
        f"  names        {', '.join((*entry.dns_names, *entry.ip_addresses)) or '-'}",
        f"  validity     {state}",
        f"  issuer       {entry.issuer}",
        f"  key          {entry.key}",
        f"  fingerprint  {entry.fingerprint_sha256} (SHA-256)",
    ]
