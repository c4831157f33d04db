import datetime

import pytest
import trustme

from tests.unit.doctor.groups.small_host import NOW, SmallHost

TLS = '[gateway]\ntls_cert_file = "/etc/c.pem"\ntls_key_file = "/etc/k.pem"\n'
KEY = '[gateway]\napi_key_file = "/etc/key"\n'


@pytest.fixture
def host(tmp_path):
    return SmallHost(tmp_path)


@pytest.mark.parametrize(("days", "severity"), [(-1, "fail"), (29, "warn"), (31, "ok")])
def test_a_certificate_by_its_remaining_days_and_with_wrong_keys(host, days, severity):
    end = datetime.datetime.fromtimestamp(NOW + days * 86400, datetime.UTC)
    authority = trustme.CA()
    issued = authority.issue_cert("a", not_after=end)
    host.put("/etc/c.pem", issued.cert_chain_pems[0].bytes())
    host.put("/etc/k.pem", issued.private_key_pem.bytes())
    assert host.find("gateway.certificate", settings=TLS).severity == severity
    for wrong in (authority.private_key_pem.bytes(), b"\xff"):
        host.put("/etc/k.pem", wrong)
        assert host.find("gateway.certificate", settings=TLS).severity == "fail"


@pytest.mark.parametrize(
    ("text", "code", "severity"),
    [("k" * 16, 0, "ok"), ("k" * 16, 1, "fail"), ("k", 0, "fail"), ("\n", 0, "fail")],
)
def test_a_key_must_be_long_and_readable_by_the_gateways_user(host, text, code, severity):
    host.put("/etc/key", text).chmod(0o600)
    host.command("test", "-r", "/etc/key", code=code)
    assert host.find("gateway.files", settings=f'{KEY}user = "web"\n').severity == severity


def test_a_key_that_everybody_can_read(host):
    host.put("/etc/key", "k")
    host.command("stat", "-L", "-c", "%a %U %G %F", "/etc/key", out="644 root root regular file\n")
    assert host.find("security.keys", settings=KEY).severity == "fail"


@pytest.mark.parametrize(("node", "severity"), [("a", "fail"), ("b", "ok")])
def test_only_a_gateways_node_needs_its_files(host, node, severity):
    settings = f'{KEY}nodes = ["a"]\n[node]\nname = "{node}"\n'
    assert host.find("gateway.files", settings=settings).severity == severity


@pytest.mark.parametrize(("decode", "severity"), [("in", "ok"), ("out", "fail")])
def test_prefill_alone_serves_nothing(host, decode, severity):
    states = {"prefill": "in", "decode": decode}
    workers = [{"node": "a", "unit": role, "role": role, "state": state} for role, state in states.items()]
    daemon = {"status": {"gateway": {"workers": workers}}, "peers": {}}
    assert host.find("gateway.workers", settings="[gateway]\n", daemon=daemon).severity == severity


@pytest.mark.parametrize(
    ("line", "severity"), [("", "warn"), ('user = "web"', "warn"), ('user = "own"', "ok")]
)
def test_the_gateway_should_have_a_user_of_its_own(host, line, severity):
    settings = f'user = "web"\n[gateway]\n{line}\n'  # the first line is in [meta]
    assert host.find("gateway.user", settings=settings).severity == severity
