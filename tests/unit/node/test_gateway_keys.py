"""What apply, its preview and the status do about a gateway's replaced key or certificate."""

import functools
import threading
from unittest import mock

import pytest

from kvtierd.base.secrets.client_keys import OldLines
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.doctor.gateway_precheck import replaced_file_refusals
from kvtierd.errors import PlanError
from kvtierd.host.view import HostView
from kvtierd.node import gateway_keys
from kvtierd.node.apply import SettingsApplier
from kvtierd.node.gateway_keys import GatewayKeys
from kvtierd.node.preview.gateway_access import access_from, describe_client_changes, replaced_files
from kvtierd.rollout.verdict.readiness import check_units
from kvtierd.settings import GatewaySettings
from kvtierd.settings.difference import SettingDifference, replaced_gateway_keys
from kvtierd.workload.demo import free_ports
from tests.support.certificates import write_server_certificate
from tests.support.mentions import Mentions, raises_code
from tests.support.verdict_lab import state_of
from tests.unit.node.apply_lab import emulated_node, write_settings

GATEWAY = "kvtier-gateway-main"
OLD, NEW = "old-key-0123456789", "new-key-0123456789"
KEY = {"api_key_file": "/key"}
TLS = {"tls_cert_file": "/certificate", "tls_key_file": "/tls-key"}


def access(settings=(), **texts):
    return access_from(GatewaySettings(**{"port": 8000, **dict(settings)}), texts, OldLines())


@pytest.mark.parametrize(
    ("before", "after", "words"),
    [
        ({}, {"port": 9000}, "address to http://127.0.0.1:9000"),
        ({}, {"port": 9000, **TLS}, "address to https://127.0.0.1:9000"),
        ({"host": "0.0.0.0"}, {"host": "10.0.0.1"}, "address to http://10.0.0.1:8000"),
        ({"host": "::1"}, {"host": "0.0.0.0"}, "those to http://[::1]:8000"),
        ({}, TLS, "scheme to https"),
        (TLS, {}, "all that come by https"),
        ({}, KEY, "all without a key"),
    ],
)
def test_the_preview_says_what_clients_must_change(before, after, words):
    assert describe_client_changes(access(before), access(after)) == [Mentions(words)]


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ({}, {"host": "0.0.0.0"}),
        ({"host": "0.0.0.0"}, {"host": "::"}),
        (KEY, {}),
        (KEY, {"api_key_file": "/copy"}),
    ],
)
def test_clients_change_nothing_for_more_addresses_or_without_another_key(before, after):
    assert describe_client_changes(access(before, api_key_file=OLD), access(after, api_key_file=OLD)) == []


def test_other_line_endings_are_no_change():
    running = access(KEY | TLS, api_key_file=OLD, tls_cert_file="a\nb\n", tls_key_file="c\nd\n")
    saved_again = access(
        KEY | TLS, api_key_file=f"{OLD}\r\n", tls_cert_file="a\r\nb", tls_key_file="c\r\nd\r\n"
    )
    renewed = access(KEY | TLS, api_key_file=OLD, tls_cert_file="x\nb\n", tls_key_file="c\nd\n")
    assert (replaced_files(running, saved_again), replaced_files(running, renewed)) == ([], ["tls_cert_file"])


def test_only_another_file_for_a_key_keeps_a_change_from_being_taken_back():
    differences = [
        SettingDifference("gateway.tls_key_file", '"/new"', '"/old"'),
        SettingDifference("gateway.tls_cert_file", '"/new"', '"/old"'),
        SettingDifference("gateway.api_key_file", '"/added"', ""),
    ]
    assert replaced_gateway_keys(differences) == ["gateway.tls_key_file"]


def test_apply_does_not_wait_for_a_gateway_that_has_failed_to_take_a_new_key():
    now = pb.StatusReply(
        units=[
            pb.Unit(
                id=GATEWAY, kind="gateway", state="degraded", reason="no such cipher", old_process_serves=True
            )
        ]
    )
    check = check_units(state_of(pb.StatusReply(), pb.ReloadReply(stale_units=[GATEWAY]), now))
    assert (check.result, check.detail) == ("fail", Mentions("no such cipher"))


class Lab:
    """A node whose gateway runs with a key and a certificate."""

    def __init__(self, directory, monkeypatch):
        self.node = emulated_node(directory, monkeypatch)
        self.key = directory / "api.key"
        self.key.write_text(OLD)
        self.key.chmod(0o600)
        self.certificate, self.tls_key = write_server_certificate(directory / "server")
        port, metrics_port = free_ports(2)
        self.table = (
            f'[gateway]\nport = {port}\nmetrics_port = {metrics_port}\napi_key_file = "{self.key}"\n'
            f'tls_cert_file = "{self.certificate}"\ntls_key_file = "{self.tls_key}"\n'
        )
        self.keys = GatewayKeys(self.node, functools.partial(replaced_file_refusals, HostView()))
        self.applier = SettingsApplier(self.node, mock.AsyncMock(), gateway_keys=self.keys)

    def write(self, more="", **options):
        write_settings(self.node.settings_file, more=self.table + more, **options)

    async def prepare_start(self):
        return await self.keys.prepare_start(self.node.plan.unit(GATEWAY))

    async def notes(self):
        await self.keys.refresh()
        await self.keys.job.wait()
        return self.keys.notes()

    def queued(self):
        return [restart.unit for restart in self.node.restarts.pending()]


@pytest.fixture
async def lab(tmp_path, monkeypatch):
    lab = Lab(tmp_path, monkeypatch)
    lab.write()
    await lab.applier.reload(False)
    lab.node.supervisor.run(lab.node.plan.units)
    (await lab.prepare_start())()
    return lab


async def test_only_apply_restarts_the_gateway_and_the_note_lasts_until_it_has_the_key(lab):
    lab.key.write_text(NEW)
    preview = await lab.applier.preview()
    assert (preview.stale_units, preview.failing_requests) == ([GATEWAY], [Mentions("old key", "401")])
    await lab.applier.reload(False)
    assert lab.queued() == []

    await lab.applier.reload(True)
    record_keys = await lab.prepare_start()
    assert (lab.queued(), await lab.notes()) == ([GATEWAY], [Mentions("API key", str(lab.key))])
    record_keys()
    assert await lab.notes() == []


async def test_a_key_that_is_replaced_during_a_start_is_not_missed(lab):
    record_keys = await lab.prepare_start()
    lab.key.write_text(NEW)
    record_keys()
    assert (await lab.applier.preview()).stale_units == [GATEWAY]


def mismatch(lab):
    _, other_key = write_server_certificate(lab.key.with_name("other"))
    lab.tls_key.write_text(other_key.read_text())


@pytest.mark.parametrize(
    ("spoil", "cause"),
    [
        (lambda lab: lab.key.write_text("\n"), "api.key is empty"),
        (lambda lab: lab.key.write_text("short"), "since line 1 is neither"),
        (lambda lab: lab.key.unlink(), "api.key does not exist"),
        (lambda lab: (lab.key.write_text(NEW), lab.key.chmod(0o644)), "mode 0644"),
        (lambda lab: lab.certificate.write_text(""), "server.pem is empty"),
        (mismatch, "not a server certificate and its unencrypted key"),
    ],
)
async def test_an_invalid_file_leaves_the_gateway_alone(lab, spoil, cause):
    spoil(lab)
    for attempt in (lab.applier.preview, functools.partial(lab.applier.reload, True)):
        with raises_code(PlanError, "gateway.invalid-keys", cause):
            await attempt()
    assert (lab.queued(), lab.node.plan_problem) == ([], None)


async def test_an_invalid_file_holds_up_only_a_change_of_the_gateway(lab):
    mismatch(lab)
    lab.write(high=80)
    reply = await lab.applier.reload(True)
    assert Mentions("keeps the keys", str(lab.tls_key)) in list(reply.notes)
    assert lab.node.settings.pool.evict_high == 80

    lab.write('policy = "round_robin"\n', high=80)
    with raises_code(PlanError, "plan.refused", "server.key"):
        await lab.applier.reload(True)
    assert GATEWAY not in lab.queued()


async def test_an_expired_certificate_is_not_brought_and_keeps_no_old_key_valid(lab, monkeypatch):
    monkeypatch.setattr("kvtierd.doctor.gateway_precheck.unix_seconds", lambda: 1e10)
    lab.key.write_text(NEW)
    assert (await lab.applier.preview()).stale_units == [GATEWAY]
    write_server_certificate(lab.certificate)
    with raises_code(PlanError, "gateway.invalid-keys", "valid only from"):
        await lab.applier.preview()


async def test_a_file_that_does_not_answer_blocks_no_start(lab, monkeypatch):
    answers = threading.Event()
    monkeypatch.setattr(gateway_keys, "READ_SECONDS", 0.01)
    with mock.patch.object(HostView, "text", side_effect=lambda _: answers.wait()):
        try:
            (await lab.prepare_start())()
        finally:
            answers.set()
    assert await lab.notes(), "what the gateway has read is not known"


def test_only_a_withdrawn_key_fails_requests_and_names_do_not_count_between_hosts():
    one, two = access(KEY, api_key_file=OLD), access(KEY, api_key_file=f"search: {OLD}\nchat: {NEW}")
    assert (replaced_files(one, two), describe_client_changes(one, two)) == (["api_key_file"], [])
    assert describe_client_changes(two, one) == [Mentions("has left the file (1 of them)")]
    renamed = access(KEY, api_key_file=f"{NEW}\nother: {OLD}")
    assert (replaced_files(two, renamed), renamed.key_digests) == (["api_key_file"], two.key_digests)
