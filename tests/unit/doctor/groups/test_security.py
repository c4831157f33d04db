import pytest

from kvtierd.plan.inventory import PortOwner
from kvtierd.plan.model import PortUse
from kvtierd.plan.units import META_ID
from tests.unit.doctor import fake_host
from tests.unit.doctor.groups.small_host import SmallHost

CLUSTER = """[node]
name = "a"
[cluster]
mode = "static"
master = "a"
peers = [{ name = "a", address = "10.0.0.1" }, { name = "b", address = "10.0.0.2" }]
"""


@pytest.fixture
def host(tmp_path):
    return SmallHost(tmp_path)


def stat(host, path, line, *, follow=False, there=True):
    if there:
        host.put(path)
    words = ("stat", "-L") if follow else ("stat",)
    host.command(*words, "-c", "%a %U %G %F", path, out=line + "\n")


@pytest.mark.parametrize(
    ("mode", "severity"), [("600", "ok"), ("400", "ok"), ("640", "warn"), ("644", "fail"), ("604", "fail")]
)
def test_the_mode_of_a_key(host, mode, severity):
    stat(host, "/etc/kvtierd/tls/node.key", f"{mode} root root regular file", follow=True)
    assert host.find("security.keys", settings=CLUSTER).severity == severity


def test_what_stat_cannot_tell_is_unknown(host):
    host.put("/etc/kvtierd/tls/node.key")
    assert host.find("security.keys", settings=CLUSTER).severity == "unknown"
    stat(host, "/etc/kvtierd/tls/node.key", "rubbish", follow=True)
    assert host.find("security.keys", settings=CLUSTER).severity == "unknown"


@pytest.mark.parametrize(
    ("line", "severity"),
    [
        ("660 root kvtierd socket", "ok"), ("660 root root socket", "ok"), ("666 root kvtierd socket", "fail"),
        ("600 root root socket", "warn"), ("660 root users socket", "warn"),
    ],
)  # fmt: skip
def test_the_control_socket(host, line, severity):
    stat(host, "/run/kvtierd/kvtierd.sock", line)
    assert host.find("security.socket").severity == severity


@pytest.mark.parametrize(
    ("line", "severity"),
    [
        ("644 root root regular file", "ok"),
        ("646 root root regular file", "fail"),
        ("664 root ops regular file", "warn"),
        ("644 ops ops regular file", "note"),
    ],
)
def test_the_settings_file(host, line, severity):
    stat(host, "/etc/kvtierd/kvtierd.toml", line, follow=True)
    stat(host, "/etc/kvtierd", "755 root root directory", follow=True, there=False)
    assert host.find("security.settings-file").severity == severity


@pytest.mark.parametrize(
    ("address", "port", "severity"),
    [
        ("00000000", 5000, "warn"), ("0100007F", 5000, "ok"), ("0100000A", 6000, "warn"), ("00000000", 22, "ok"),
        ("00000000", 9476, "warn"),
    ],
)  # fmt: skip
def test_listeners_beyond_loopback(host, address, port, severity):
    host.put("/proc/net/tcp", f"  sl\n   0: {address}:{port:04X} 00000000:0000 0A 0 0 0\n")
    assert host.find("security.listeners", settings='[node]\nseries = "emulated"\n').severity == severity


@pytest.mark.parametrize(("port", "severity"), [(6002, "warn"), (6001, "ok")])
def test_the_meta_services_own_ports_are_those_of_the_plan(tmp_path, port, severity):
    moved = PortUse(port=6002, address="127.0.0.1", unit=META_ID, purpose="config store")
    outcome = fake_host.examined(
        "security.listeners",
        tmp_path,
        inventory=fake_host.host(ports_in_use=(PortOwner(port=port, address="10.0.0.7"),)),
        plan=fake_host.planned(ports=(moved,)),
        settings={"pool": {"dram": "1GiB"}},
    )
    assert outcome.severity == severity
