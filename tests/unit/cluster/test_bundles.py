"""Bundles and the verbs that install them. tests/cluster/test_growing_real.py has them with running peers."""

import datetime
import grp
import json
import os
import stat
from pathlib import Path

import pytest

from kvtierd.cli import main
from kvtierd.cluster.certificates import authority
from kvtierd.cluster.certificates.validation import find_certificate_problems
from kvtierd.settings import load_settings
from kvtierd.settings.load import check_settings
from tests.support.ports import free_port

pytestmark = pytest.mark.usefixtures("quick_keys")


class Hosts:
    """A machine with the CA and the settings, and the host a, whose own drop-in has its name."""

    def __init__(self, root, capsys):
        self.capsys, self.ca, self.etc = capsys, root / "ca", root / "etc"
        self.source, self.target = root / "cluster.toml", self.etc / "kvtierd.toml"
        peers = ", ".join(f'{{ name = "{n}", address = "127.0.77.{i}" }}' for i, n in enumerate("abc", 1))
        self.source.write_text(
            f'# ours\n[pool]\ndram = "1GiB"\n[paths]\nstate = "{root}/state"\n'
            f'[cluster]\nmode = "lease"\nname = "prod"\nport = {free_port()}\npeers = [{peers}]\n'
            f'tls = {{ ca = "{self.etc}/tls/ca.pem", cert = "{self.etc}/tls/node.pem", key = "{self.etc}/tls/node.key" }}\n'
        )
        (self.etc / "conf.d").mkdir(parents=True)
        (self.etc / "conf.d" / "own.toml").write_text('[node]\nname = "a"\n')
        authority.make_authority(self.ca)

    def run(self, *arguments):
        with pytest.raises(SystemExit):
            main([*map(str, arguments), "--json"])
        return json.loads(self.capsys.readouterr().out)

    def bundle(self, node="a"):
        return self.run("certs", "bundle", node, "--ca", self.ca, "-s", self.source)["bundles"][0]["file"]

    def files(self):
        return {path: path.read_bytes() for path in self.etc.rglob("*") if path.is_file()}

    def refused(self, *arguments):
        before = self.files()
        error = self.run(*arguments, "-s", self.target)["error"]
        assert self.files() == before
        return error


@pytest.fixture
def hosts(tmp_path, capsys):
    return Hosts(tmp_path, capsys)


@pytest.mark.slow
def test_a_bundle_makes_a_node_and_has_no_key_of_the_ca(hosts, tmp_path):
    (tmp_path / "conf.d").mkdir()
    (tmp_path / "conf.d" / "size.toml").write_text('[pool]\ndram = "2GiB"\n')
    hosts.target.write_text('[pool]\ndram = "32GiB"\n')
    file = hosts.bundle()
    assert stat.S_IMODE(os.stat(file).st_mode) == 0o600
    assert (hosts.ca / "ca.key").read_text().splitlines()[2] not in (hosts.ca / "a.bundle").read_text()
    done = hosts.run("join", file, "-s", hosts.target)
    assert (done["saved"], done["started"]) == ([f"{hosts.target}.before-join"], False)
    settings = load_settings(hosts.target)
    assert (settings.node.name, settings.pool.dram, find_certificate_problems(settings)) == ("a", 2 << 30, [])
    assert hosts.target.read_text() == hosts.source.read_text()
    assert hosts.run("join", file, "-s", hosts.target)["saved"] == []


@pytest.mark.slow
def test_settings_with_secrets_stay_private(hosts, tmp_path):
    (tmp_path / "conf.d").mkdir()
    for name, mode in (("secrets.toml", 0o600), ("open.toml", 0o644)):
        (tmp_path / "conf.d" / name).write_text("# a drop-in\n")
        (tmp_path / "conf.d" / name).chmod(mode)
    hosts.source.chmod(0o640)
    hosts.target.write_text('[pool]\ndram = "32GiB"\n')
    hosts.run("join", hosts.bundle(), "-s", hosts.target)
    files = (hosts.target, hosts.etc / "conf.d/secrets.toml", hosts.etc / "conf.d/open.toml")
    assert [stat.S_IMODE(file.stat().st_mode) for file in files] == [0o600, 0o600, 0o640]


@pytest.mark.slow
@pytest.mark.parametrize(("before", "after"), [(0o644, 0o640), (0o640, 0o640), (0o600, 0o600)])
def test_settings_of_the_operators_group_stay_with_that_group(hosts, monkeypatch, before, after):
    gid = 4711 if os.geteuid() == 0 else os.getegid()
    monkeypatch.setattr("grp.getgrnam", lambda name: grp.struct_group((name, "x", gid, [])))
    hosts.target.write_text('[pool]\ndram = "32GiB"\n')
    for file, mode in ((hosts.source, 0o640), (hosts.target, before)):
        file.chmod(mode)
        os.chown(file, -1, gid)
    hosts.run("join", hosts.bundle(), "-s", hosts.target)
    assert (stat.S_IMODE(hosts.target.stat().st_mode), hosts.target.stat().st_gid) == (after, gid)


@pytest.mark.slow
def test_this_machines_engines_and_name_stay_out_of_the_other_bundles(hosts, tmp_path):
    (tmp_path / "conf.d").mkdir()
    engine = '[[engine]]\nname = "{}"\nplugin = "refengine"\nport = {}\n'
    for name, text in {
        "all.toml": '[cluster]\nlease = "9s"\n' + engine.format("everywhere", 8101),
        "imported.toml": engine.format("mine", 8102),
        "me.toml": '[node]\nname = "b"\n',
    }.items():
        (tmp_path / "conf.d" / name).write_text(text)
    a, b = hosts.run("certs", "bundle", "a", "b", "--ca", hosts.ca, "-s", hosts.source)["bundles"]
    assert (a["left_out"], b["left_out"]) == (["imported.toml", "me.toml"], [])
    hosts.run("join", a["file"], "-s", hosts.target)
    settings = load_settings(hosts.target)
    assert ([engine.name for engine in settings.engine], settings.cluster.lease) == (["everywhere"], 9)


def test_a_directory_is_no_bundle(hosts):
    error = hosts.refused("join", hosts.ca)
    assert (error["code"], error["message"]) == ("bundle.unreadable", f"{hosts.ca} is a directory")


@pytest.mark.slow
def test_join_enables_and_starts_the_service(hosts, tmp_path, monkeypatch):
    program = tmp_path / "bin" / "systemctl"
    program.parent.mkdir()
    program.write_text(f'#!/bin/sh\necho "$@" >> {tmp_path}/calls\n')
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(program.parent))
    monkeypatch.setattr("kvtierd.cli.join.DEFAULT_SETTINGS", hosts.target)
    assert hosts.run("join", hosts.bundle(), "-s", hosts.target)["started"]
    assert (tmp_path / "calls").read_text() == "enable kvtierd.service\nrestart kvtierd.service\n"


def test_the_bundle_of_another_node_is_refused(hosts):
    assert hosts.refused("join", hosts.bundle("b"))["code"] == "bundle.other-node"


@pytest.mark.parametrize("verb", [("join",), ("certs", "install")])
def test_the_bundle_of_another_cluster_is_refused(hosts, verb):
    hosts.target.write_text(hosts.source.read_text().replace('"prod"', '"test"'))
    assert hosts.refused(*verb, hosts.bundle())["code"] == "bundle.other-cluster"


@pytest.mark.slow
def test_settings_of_the_hosts_own_are_replaced_only_by_force(hosts):
    hosts.target.write_text(hosts.source.read_text().replace("1GiB", "3GiB"))
    assert hosts.refused("join", hosts.bundle())["code"] == "bundle.settings-exist"
    assert hosts.run("certs", "install", hosts.bundle(), "-s", hosts.target)["node"] == "a"
    assert "3GiB" in hosts.target.read_text()
    assert hosts.run("join", hosts.bundle(), "--force", "-s", hosts.target)["saved"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "text",
    [
        b'[[engine]]\nname = "e"\nplugin = "refengine"\nprot = 8101\n',
        b'[[engines]]\nname = "e"\n',
        b'[[engine]]\nname = "e"\n',
        b"[[engine]\n",
        b"\xff\xff",
    ],
)
def test_settings_that_cannot_be_read_are_replaced_only_by_force(hosts, text):
    hosts.target.write_bytes(text)
    file = hosts.bundle()
    assert hosts.refused("join", file)["code"] == "bundle.settings-exist"
    (saved,) = hosts.run("join", file, "--force", "-s", hosts.target)["saved"]
    assert Path(saved).read_bytes() == text


@pytest.mark.slow
def test_a_drop_in_that_is_valid_only_with_the_bundle_needs_no_force(hosts):
    hosts.target.write_text('[pool]\ndram = "32GiB"\n')
    (hosts.etc / "conf.d/mode.toml").write_text('[cluster]\nmode = "lease"\n')
    assert check_settings(hosts.target)[0] is None
    assert hosts.run("join", hosts.bundle(), "-s", hosts.target)["node"] == "a"


@pytest.mark.slow
def test_an_interrupted_join_can_be_repeated(hosts, tmp_path):
    (tmp_path / "conf.d").mkdir()
    (tmp_path / "conf.d/e.toml").write_text('[cluster]\n[[engine]]\nname = "e"\nplugin = "refengine"\n')
    hosts.source.write_text(hosts.source.read_text() + '[[engine]]\nname = "e"\nport = 8101\n')
    hosts.target.write_text(hosts.source.read_text())
    assert check_settings(hosts.target)[0] is None
    assert hosts.run("join", hosts.bundle(), "-s", hosts.target)["saved"] == []


@pytest.mark.slow
def test_a_drop_in_of_the_same_name_is_replaced_only_by_force(hosts, tmp_path):
    (tmp_path / "conf.d").mkdir()
    (tmp_path / "conf.d/size.toml").write_text('[pool]\ndram = "2GiB"\n')
    (hosts.etc / "conf.d/size.toml").write_text('[pool]\ndram = "3GiB"\n')
    file = hosts.bundle()
    assert "conf.d/size.toml" in hosts.refused("join", file)["message"]
    (saved,) = hosts.run("join", file, "--force", "-s", hosts.target)["saved"]
    assert "3GiB" in Path(saved).read_text()
    assert load_settings(hosts.target).pool.dram == 2 << 30


@pytest.mark.slow
def test_the_old_key_and_certificates_are_kept_also_over_a_second_join(hosts):
    (hosts.etc / "tls").mkdir()
    modes = {"ca.pem": 0o644, "node.key": 0o600, "node.pem": 0o644}
    for name, mode in modes.items():
        (hosts.etc / "tls" / name).write_text(f"old {name}")
        (hosts.etc / "tls" / name).chmod(mode)
    file = hosts.bundle()
    saved = map(Path, hosts.run("join", file, "-s", hosts.target)["saved"])
    assert [(path.name, path.read_text(), stat.S_IMODE(path.stat().st_mode)) for path in saved] == [
        (f"{name}.before-join", f"old {name}", mode) for name, mode in modes.items()
    ]
    (hosts.etc / "tls/node.key").write_text("another key")
    hosts.run("join", file, "-s", hosts.target)
    copies = sorted(hosts.etc.glob("tls/node.key.before-join*"))
    assert [path.read_text() for path in copies] == ["another key", "old node.key"]
    assert {stat.S_IMODE(path.stat().st_mode) for path in copies} == {0o600}


@pytest.mark.slow
def test_nothing_is_replaced_if_a_copy_cannot_be_kept(hosts):
    hosts.target.write_text('[pool]\ndram = "32GiB"\n')
    Path(f"{hosts.target}.before-join").mkdir()
    assert hosts.refused("join", hosts.bundle())["code"] == "bundle.not-saved"


def test_an_expired_bundle_is_refused(hosts, monkeypatch):
    monkeypatch.setattr(authority, "_utc_now", lambda: datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC))
    error = hosts.refused("join", hosts.bundle())
    assert (error["code"], error["why"]) == ("bundle.invalid", "its certificate expired on 2022-04-05")


@pytest.mark.parametrize(
    "damage",
    [
        lambda text: text[:-200],
        lambda text: "",
        lambda text: json.dumps(json.loads(text) | {"drop_ins": {"../outside.toml": ""}}),
    ],
)
def test_a_damaged_bundle_is_refused_and_not_quoted(hosts, damage):
    hosts.bundle()
    file = hosts.ca / "a.bundle"
    file.write_text(damage(file.read_text()))
    error = hosts.refused("join", file)
    assert error["code"] == "bundle.unreadable"
    assert "PRIVATE" not in str(error)


def test_settings_that_name_another_node_stay_out_of_a_bundle(hosts):
    hosts.source.write_text(hosts.source.read_text() + '[node]\nname = "b"\n')
    assert hosts.refused("join", hosts.bundle())["code"] == "bundle.no-settings"


@pytest.mark.parametrize("listed", [True, False])
def test_a_former_voter_refuses_voters_that_are_all_new_and_tells_its_epoch(hosts, tmp_path, listed):
    hosts.target.write_text(hosts.source.read_text())
    hosts.run("voters", "recover", "--epoch", 7, "-s", hosts.target)
    peers = [f'{{ name = "{n}", address = "127.0.77.{i}" }}' for i, n in enumerate("def", 4)]
    peers += ['{ name = "a", address = "127.0.77.1", voter = false }'] * listed
    (hosts.etc / "conf.d" / "peers.toml").write_text(f"[cluster]\npeers = [{', '.join(peers)}]\n")
    error = hosts.refused("voters", "accept", "--removed", "b", "--removed", "c")
    assert error["code"] == "cluster.voters-unsafe"
    assert "epoch 7" in hosts.refused("voters", "recover")["message"]
    assert hosts.run("voters", "recover", "--epoch", 1007, "-s", hosts.target)["voters"] == ["d", "e", "f"]
    assert not (tmp_path / "state/cluster/epoch.json").exists()


def test_a_former_voter_forgets_its_votes(hosts, tmp_path):
    hosts.target.write_text(hosts.source.read_text())
    assert hosts.run("voters", "recover", "--epoch", 7, "-s", hosts.target)["epoch"] == 7
    assert "epoch 7" in hosts.refused("voters", "recover", "--epoch", 6)["message"]
    instead = '127.0.77.1", voter = false }, { name = "d", address = "127.0.77.4"'
    hosts.target.write_text(hosts.source.read_text().replace('127.0.77.1"', instead))
    assert hosts.run("voters", "accept", "-s", hosts.target)["voters"] == ["d", "b", "c"]
    assert not (tmp_path / "state/cluster/epoch.json").exists()


def test_a_renamed_voter_is_a_new_one(hosts):
    hosts.target.write_text(hosts.source.read_text())
    hosts.run("voters", "recover", "--epoch", 7, "-s", hosts.target)
    for file in (hosts.target, hosts.etc / "conf.d" / "own.toml"):
        file.write_text(file.read_text().replace('name = "a"', 'name = "x"'))
    accepted = hosts.run("voters", "accept", "-s", hosts.target)
    assert (accepted["node"], accepted["former"]) == ("x", [])
