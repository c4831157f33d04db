"""Secrets go, in every form in which text carries them; what a bundle is read for stays."""

import json
import re
import shlex
import string
import time
from unittest import mock
from urllib.parse import quote

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvtierd.base.secrets.redact import MASK, Redactor, SecretIndex, secrets_in
from kvtierd.base.secrets.text import OPTION

pytestmark = pytest.mark.slow


PLANTED = "pl4nted-s3cret"
redact = Redactor(["kn0wn-by-this-host", "abc"])


@pytest.mark.parametrize(
    "text",
    [
        f"API_KEY={PLANTED}",
        f'export HF_TOKEN="{PLANTED}"',
        f"vllm serve m --api-key {PLANTED} --port 8000",
        f"vllm serve m --api-key={PLANTED}",
        f'"argv": ["vllm", "--api-key", "{PLANTED}", "--port"]',
        f"['sglang', '--admin-api-key', '{PLANTED}']",
        f'password = "{PLANTED} with blanks"',
        f"password='{PLANTED}'",
        f'{{"password": "{PLANTED}", "x": 1}}',
        f'{{\\"password\\": \\"{PLANTED}\\", \\"x\\": 1}}',
        f"db_password: {PLANTED}",
        f"AWS_SECRET_ACCESS_KEY={PLANTED}",
        f'adminApiKey: "{PLANTED}"',
        f"clientSecret={PLANTED}",
        f"PGPASSWORD={PLANTED}",
        f"api_key=b'{PLANTED}', port=1",
        f"password=SecretStr('{PLANTED}')",
        f"password: |\n  {PLANTED}\n  {PLANTED}\nport: 1",
        f'password = """\n{PLANTED}\n"""',
        f"Authorization: Basic {PLANTED}",
        f'"Authorization": "Bearer {PLANTED}"',
        f"cookie: a={PLANTED}; b={PLANTED}",
        f"http://user:{PLANTED}@proxy:3128/",
        f"https://{PLANTED}-{PLANTED}@host/",
        f"sshpass -p {PLANTED} ssh host",
        f"curl -s -u me:{PLANTED} http://host/",
        f"vllm\0--api-key\0{PLANTED}\0{PLANTED}\0--port\0001",
        f"-----BEGIN RSA PRIVATE KEY-----\n{PLANTED}\n-----END RSA PRIVATE KEY-----",
        f"-----BEGIN PRIVATE KEY-----\n{PLANTED}\n(cut off here",
        "hf_abcdefghijklmnopqrstuv",
        "sk-abcdefghijklmnopqrstuv",
        "AKIAABCDEFGHIJKLMNOP",
        "eyJhbGciOiJI.eyJzdWIiOiIx.c2lnbmF0dXJl",
        "the word kn0wn-by-this-host anywhere",
        "password=12345678",
    ],
)
def test_secrets_go(text):
    result = redact(f"before\n{text}\nafter")
    assert MASK in result
    for secret in (PLANTED, "kn0wn", "abcdefghij", "ABCDEFGHIJ", "c2lnbmF0", "12345678"):
        assert secret not in result
    assert result.startswith("before\n")


@pytest.mark.parametrize(
    "text",
    [
        "max_tokens=16, token=5",
        '"max_tokens": 16',
        "GPU KV cache size: 277,760 tokens",
        "#new-token: 29, #pending-token: 0, cpu graph: False, token usage: 0.04",
        "l1_query_tokens 12",
        "token_usage: 0.5",
        "tokenizer=/models/x",
        "tiktoken==0.14.0",
        "AddRmsNormFusionPass: 3 matches, bypass=on",
        'key = "/etc/kvtierd/tls/node.key"',
        "--api-key-file /etc/kvtierd/api.key --ssl-key /etc/kvtierd/tls.key",
        "PWD=/root",
        "/etc/passwd: 12 lines",
        "PYTHONHASHSEED=0",
        "monkey=banana",
        "Key k1 was evicted.",
        "password: null",
        "admin-api-key: <secret>",
        "vllm serve: error: argument --api-key: expected at least one argument",
        "http://10.0.0.1:8000/metrics",
        "abc is too short to be taken out everywhere",
    ],
)
def test_what_is_no_secret_stays(text):
    assert redact(text) == text


# Forms of a name and its values. First those that take any characters, since they quote them.
def command(name, values):
    return ["vllm", "serve", "/models/m", f"--{name.lower().replace('_', '-')}", *values, "--port", "8000"]


QUOTING = {
    "settings": lambda name, values: f"{json.dumps(name)} = {json.dumps(values[0])}  # one\nport = 8000",
    "settings, list": lambda name, values: f"args = {{ {name} = {json.dumps(values)}, port = 8000 }}",
    "settings, lines": lambda name, values: (
        f"{name} = [\n"
        + "".join(f"  {json.dumps(value)},  # it's one\n" for value in values)
        + "]\nport = 8000"
    ),
    "shell": lambda name, values: shlex.join(command(name, values)),
    "JSON command": lambda name, values: json.dumps(command(name, values)),
    "JSON command, lines": lambda name, values: json.dumps(command(name, values), indent=1),
    "Python command": lambda name, values: repr(command(name, values)),
    "JSON": lambda name, values: json.dumps({"a": 1, name: values[0], "port": 8000}),
    "JSON list": lambda name, values: json.dumps({"a": 1, name: values, "port": 8000}, indent=2),
    "log": lambda name, values: f"INFO 11-30 args: { ({name: values, 'port': 8000})!r}",
    "log, Namespace": lambda name, values: f"INFO 11-30 Namespace(model='/m', {name}={values!r}, port=8000)",
    "YAML": lambda name, values: f"{name}: {json.dumps(values[0])}\nport: 8000",
    "YAML list": lambda name, values: (
        f"{name}:\n" + "".join(f"  - {json.dumps(value)}\n" for value in values) + "port: 8000"
    ),
    "docker": lambda name, values: (
        f"docker run --env {shlex.quote(f'{name}={values[0]}')} image:1.2 --port 8000"
    ),
    "docker inspect": lambda name, values: json.dumps({"Env": [f"{name}={values[0]}", "PORT=8000"]}),
    "systemd": lambda name, values: f"[Service]\nEnvironment={json.dumps(f'{name}={values[0]}')} PORT=8000",
    "environment": lambda name, values: f"HOME=/root\n{name}={values[0]}\nPORT=8000",
    "address": lambda name, values: f"GET /v1?{name}={quote(values[0], safe='')}&port=8000 HTTP/1.1",
}
BARE = {
    "ps": lambda name, values: f"12 1 root {' '.join(command(name, values))}",
    "ps, =": lambda name, values: f"12 1 root vllm --{name.lower()}={values[0]} --port 8000",
    "docker -e": lambda name, values: f"docker run -e {name}={values[0]} image:1.2 vllm serve --port 8000",
    "systemd, bare": lambda name, values: f"[Service]\nEnvironment={name}={values[0]} PORT=8000",
    "commas": lambda name, values: f"HOME=/root\n{name}={','.join(values)}\nPORT=8000",
}
WITHOUT_NAME = {
    "header": lambda name, values: f"Host: h:8000\nX-Api-Key: {values[0]}\nAccept: */*",
    "bearer": lambda name, values: f"curl -H 'Authorization: Bearer {values[0]}' http://h:8000/",
    "proxy": lambda name, values: f"HTTPS_PROXY=http://user:{quote(values[0], safe='')}@proxy:8000/",
}

SECRET = (
    "API_KEY", "api-key", "HF_TOKEN", "VAULT_PASS", "PASS", "DB_PASS", "PGPASSWORD", "MYSQL_PWD", "LOGIN_PASSCODE",
    "USER_PIN", "AWS_SECRET_ACCESS_KEY", "OPENAI_KEY", "OBS_SK", "clientSecret", "db.password", "API_KEY_2",
)  # fmt: skip
ORDINARY = (
    "max_tokens", "token_count", "max-num-batched-tokens", "first_pass_seconds", "bypass", "forward_pass", "API_KEY_FILE",
    "api-key-path", "HF_TOKEN_PATH", "secrets_dir", "tokenizer", "pin_memory", "cache_key", "eos_token", "version", "host",
)  # fmt: skip
LETTERS = string.ascii_letters + string.digits + "+/=_.~"
MARKS = "!#$%&*,:;<>?@[]^{|}()-"


def texts(letters):
    """No option begins like them, or like a later word: engines take none of these for a value, and an option ends one."""
    return st.text(letters, min_size=8, max_size=40).filter(
        lambda text: len(text.strip()) >= 8 and text[0] != "-" and not re.search(f" {OPTION}", text)
    )


BASE64 = texts(string.ascii_letters + string.digits + "+/").map(lambda text: f"/{text}==")
HARMLESS = (
    st.integers(0, 9_999_999).map(str)
    | st.from_regex(r"[0-9]{1,2}\.[0-9]{1,2}\.[0-9]{1,2}(rc1)?", fullmatch=True)
    | st.from_regex(r"(/[a-z][a-z0-9_.]{0,8}){1,4}", fullmatch=True)
    | st.from_regex(r"[a-z]{2,12}", fullmatch=True)
)
quickly = settings(max_examples=30, derandomize=True, deadline=None, database=None)


@pytest.mark.parametrize("form", QUOTING | BARE | WITHOUT_NAME)
@quickly
@given(data=st.data(), name=st.sampled_from(SECRET))
def test_no_form_lets_a_secret_through(form, data, name):
    make = (QUOTING | BARE | WITHOUT_NAME)[form]
    marks = {
        **dict.fromkeys(QUOTING, MARKS + " '\"\\"),
        "shell": MARKS + " '",
        "docker": MARKS + " ",
        "ps": MARKS,
    }
    values = data.draw(
        st.lists(BASE64 | texts(LETTERS) | texts(LETTERS + marks.get(form, "")), min_size=1, max_size=3)
    )
    shown = redact(make(name, values))
    around = make(name, ["-", "-", "-"])
    for value in values:
        parts = {value[start : start + 6] for start in range(len(value) - 5)}
        assert not [part for part in parts if part in shown and part not in around]
    assert "8000" in shown
    assert redact(shown) == shown


@pytest.mark.parametrize("form", QUOTING | BARE)
@quickly
@given(name=st.sampled_from(ORDINARY), values=st.lists(HARMLESS, min_size=1, max_size=3))
def test_every_form_keeps_what_is_no_secret(form, name, values):
    text = (QUOTING | BARE)[form](name, values)
    assert redact(text) == text


def test_a_quoted_secret_that_begins_like_a_list_is_masked_whole():
    assert redact("docker run --env 'API_KEY=[0] 0000' image") == f"docker run --env 'API_KEY={MASK}' image"


def test_json_values_keep_their_form():
    given = {
        "argv": ("vllm", "--api-key", PLANTED, f"/{PLANTED}", "--port", "8000", f"--hf-token={PLANTED} x", "--max-len", "5"),
        "env": {"VAULT_PASS": PLANTED, "PORT": "8000", "A_KEY_FILE": "/etc/key"},
        "api_keys": [PLANTED, PLANTED], "credentials": {"user": {"name": PLANTED}}, "password": 12345678,
        "text": f"started with API_KEY={PLANTED}", "tokens": 5, "token": 7, "ready": True, "none": None,
    }  # fmt: skip
    assert redact(given) == {
        "argv": ["vllm", "--api-key", MASK, MASK, "--port", "8000", f"--hf-token={MASK}", "--max-len", "5"],
        "env": {"VAULT_PASS": MASK, "PORT": "8000", "A_KEY_FILE": "/etc/key"},
        "api_keys": [MASK, MASK], "credentials": {"user": {"name": MASK}}, "password": MASK,
        "text": f"started with API_KEY={MASK}", "tokens": 5, "token": 7, "ready": True, "none": None,
    }  # fmt: skip
    assert secrets_in(given) == {PLANTED, f"/{PLANTED}", f"{PLANTED} x", "12345678"}


@given(st.text())
def test_redacting_twice_is_redacting_once(text):
    once = redact(text)
    assert redact(once) == once


@pytest.mark.parametrize(
    "piece",
    [
        "a-", "-", "a", ".", '"', "\\", "://", "x:y@", "token ", "Bearer ", "BEGIN ", "curl ", "token=", 'token="',
        "token=[", '\\"token=[', "token=[a,\n", "token: \n ", "--token '", '"--token", ', "https://a", "token={'a' ",
    ],
)  # fmt: skip
def test_no_text_takes_it_long(piece):
    started = time.process_time()
    redact(piece * (200_000 // len(piece)))
    assert time.process_time() - started < 5


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("--key=s3cret-and-more", {"s3cret", "s3cret-and-more", "cret-and"}),
        ("s3cre", set()),
        ("pin", {"pin"}),
        ("--code=pin", {"pin"}),
        ("spinning pin", set()),
        ('{"a": "say \\"sesame\\""}', {'say "sesame"'}),
        ("login as hunter22", {"redis://bob:hunter22@db"}),
    ],
)
def test_an_index_finds_each_secret_that_a_redactor_would_mask(text, found):
    secrets = {"s3cret", "s3cret-and-more", "cret-and", "pin", 'say "sesame"', "redis://bob:hunter22@db", " "}
    assert SecretIndex(secrets).find_in(text) == found
    assert {secret for secret in secrets if Redactor([secret]).finds_known(text)} == found


def test_a_text_that_many_units_have_is_searched_once():
    units = [{"argv": ["--url", "http://me:hunter2@host"]}] * 64
    with mock.patch("kvtierd.base.secrets.redact.mask_named_values", side_effect=str) as search:
        assert Redactor()(units) == [{"argv": ["--url", "http://me:***@host"]}] * 64
    assert search.call_count == 2
