"""The installer gives the real uv what a user has set up for the real pip."""

import contextlib
import functools
import hashlib
import http.server
import os
import ssl
import subprocess
import sys
import sysconfig
import threading
import venv
import zipfile
from pathlib import Path

import pip
import pytest
import trustme

SCRIPT = Path(__file__).parents[3] / "kvtierd/base/installer.py"
UV = Path(sys.executable).with_name("uv")
WHEEL = "only_here-1.0-py3-none-any.whl"
FILES = {
    "only_here.py": "",
    "only_here-1.0.dist-info/METADATA": "Metadata-Version: 2.1\nName: only-here\nVersion: 1.0\n",
    "only_here-1.0.dist-info/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    "only_here-1.0.dist-info/RECORD": "",
}
WITHOUT_THE_MACHINES_SETTINGS = """[global]
index-url = file:///no/index
extra-index-url =
find-links =
no-index = false
cert =
proxy =
"""

pytestmark = pytest.mark.slow


class User:
    """Has an environment with pip and uv, and one locked wheel, which is also in an index under ``simple``."""

    def __init__(self, home):
        self.home = home
        self.wheels = home / "simple/only-here"
        self.wheels.mkdir(parents=True)
        with zipfile.ZipFile(self.wheels / WHEEL, "w") as wheel:
            for name, text in FILES.items():
                wheel.writestr(name, text)
        (self.wheels / "index.html").write_text(f'<a href="{WHEEL}">{WHEEL}</a>')
        self.lock(hashlib.sha256((self.wheels / WHEEL).read_bytes()).hexdigest())
        venv.create(home / "env", symlinks=True)
        self.site = Path(sysconfig.get_path("purelib", "venv", {"base": home / "env"}))
        (self.site / "pip").symlink_to(Path(pip.__file__).parent)
        (home / "env/bin/uv").symlink_to(UV)

    def lock(self, digest):
        (self.home / "lock").write_text(f"only-here==1.0 --hash=sha256:{digest}\n")

    def install(self, conf, **variables):
        """Returns whether the wheel was installed."""
        (self.home / "pip.conf").write_text(f"{WITHOUT_THE_MACHINES_SETTINGS}[install]\n{conf}")
        environment = {
            "HOME": str(self.home),
            "PATH": os.environ["PATH"],
            "UV_HTTP_RETRIES": "0",
            **variables,
        }
        environment["PIP_CONFIG_FILE"] = str(self.home / "pip.conf")
        python = self.home / "env/bin/python"
        command = [python, "-I", SCRIPT, "install", python, "--require-hashes", "-r", "lock"]
        done = subprocess.run(command, cwd=self.home, env=environment)
        assert (self.site / "only_here.py").exists() == (done.returncode == 0)
        return done.returncode == 0


@pytest.fixture
def user(tmp_path):
    return User(tmp_path)


@pytest.fixture
def mirror(user):
    """The URL of the user's index, with a certificate of the authority in ``ca.pem``."""
    authority = trustme.CA()
    authority.cert_pem.write_to_path(user.home / "ca.pem")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("127.0.0.1").configure_cert(context)
    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=user.home)
    with (
        http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server,
        contextlib.ExitStack() as stack,
    ):
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        stack.callback(server.shutdown)
        yield f"https://127.0.0.1:{server.server_port}/simple"


@pytest.mark.parametrize(
    ("conf", "variables", "is_trusted"),
    [
        ("cert = ~/ca.pem", {}, True),
        ("", {"PIP_CERT": "ca.pem"}, True),
        ("", {"REQUESTS_CA_BUNDLE": "ca.pem"}, True),
        ("trusted-host = 127.0.0.1", {}, True),
        ("", {}, False),
    ],
)
def test_a_mirror_is_trusted_as_pip_trusts_it(user, mirror, conf, variables, is_trusted):
    assert user.install(f"index-url = {mirror}\n{conf}", **variables) == is_trusted


def test_a_variable_overrides_the_files(user):
    index = (user.home / "simple").as_uri()
    assert user.install("index-url = file:///nor/here", PIP_INDEX_URL=index)


def test_a_further_index_is_asked(user):
    empty = user.home / "empty"
    empty.mkdir()
    conf = f"index-url = {empty.as_uri()}\nextra-index-url =\n  {(user.home / 'simple').as_uri()}"
    assert user.install(conf)


def test_local_wheels_need_no_index(user):
    assert user.install("no-index = true\nfind-links =\n  ~/env\n  ~/simple/only-here")


def test_a_directory_of_wheels_that_is_gone_is_skipped_as_by_pip(user):
    assert user.install(f"no-index = true\nfind-links = ~/gone {user.wheels.as_uri()}")


def test_the_proxy_is_used(user, mirror):
    index = mirror.replace("https:", "http:").removesuffix(
        "/simple"
    )  # without the proxy, that port demands TLS

    class Proxy(http.server.SimpleHTTPRequestHandler):
        def translate_path(self, path):
            return str(user.home / path.removeprefix(f"{index}/"))

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Proxy) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            proxy = f"http://127.0.0.1:{server.server_port}"
            assert user.install(f"index-url = {index}/simple\nproxy = {proxy}")
        finally:
            server.shutdown()


def test_a_file_with_another_hash_is_not_installed(user):
    user.lock("0" * 64)
    assert not user.install("no-index = true", PIP_FIND_LINKS=str(user.wheels))
