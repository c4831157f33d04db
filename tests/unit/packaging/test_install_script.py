"""packaging/install.py gives the real uv what a user has set up for the real pip, and falls back on pip."""

import contextlib
import functools
import hashlib
import http.server
import os
import shutil
import ssl
import subprocess
import sys
import sysconfig
import threading
import zipfile
from pathlib import Path

import pytest
import trustme

SCRIPT = Path(__file__).parents[3] / "packaging/install.py"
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
retries = 0
"""

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not UV.exists(), reason="make setup could not get uv")]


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
        subprocess.run(
            [sys._base_executable, "-I", SCRIPT.with_name("make-venv.py"), home / "env"], check=True
        )
        self.site = Path(sysconfig.get_path("purelib", "venv", {"base": home / "env"}))
        self.uv = home / "env/bin/uv"
        self.uv.symlink_to(UV)

    def lock(self, digest):
        (self.home / "lock").write_text(f"only-here==1.0 --hash=sha256:{digest}\n")

    def install(self, conf, **variables):
        """Returns the name of the program that has installed the wheel, or ``None``."""
        (self.home / "pip.conf").write_text(f"{WITHOUT_THE_MACHINES_SETTINGS}[install]\n{conf}")
        environment = {"HOME": str(self.home), "PATH": os.environ["PATH"], **variables}
        environment["PIP_CONFIG_FILE"] = str(self.home / "pip.conf")
        command = [self.home / "env/bin/python", "-I", SCRIPT, "--require-hashes", "-r", "lock"]
        done = subprocess.run(command, cwd=self.home, env=environment)
        installer = self.site / "only_here-1.0.dist-info/INSTALLER"
        assert installer.exists() == (done.returncode == 0)
        return installer.read_text().strip() if installer.exists() else None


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
    ("conf", "variables", "installer"),
    [
        ("cert = ~/ca.pem", {}, "uv"),
        ("", {"PIP_CERT": "ca.pem"}, "uv"),
        ("", {"REQUESTS_CA_BUNDLE": "ca.pem"}, "uv"),
        ("trusted-host = 127.0.0.1", {}, "uv"),
        ("", {}, None),
    ],
)
def test_a_mirror_is_trusted_as_pip_trusts_it(user, mirror, conf, variables, installer):
    assert user.install(f"index-url = {mirror}\n{conf}", **variables) == installer


def test_a_variable_overrides_the_files(user):
    index = (user.home / "simple").as_uri()
    assert user.install("index-url = file:///nor/here", PIP_INDEX_URL=index) == "uv"


def test_a_further_index_is_asked(user):
    empty = user.home / "empty"
    empty.mkdir()
    conf = f"index-url = {empty.as_uri()}\nextra-index-url =\n  {(user.home / 'simple').as_uri()}"
    assert user.install(conf) == "uv"


def test_local_wheels_need_no_index(user):
    assert user.install("no-index = true\nfind-links =\n  ~/env\n  ~/simple/only-here") == "uv"


@pytest.mark.parametrize("program", [None, "false", "unreadable"])
def test_pip_does_the_job_if_uv_is_missing_or_fails(user, program):
    user.uv.unlink()
    if program == "unreadable":
        user.uv.touch()
    elif program:
        user.uv.symlink_to(shutil.which(program))
    assert user.install("no-index = true", PIP_FIND_LINKS=str(user.wheels)) == "pip"


def test_the_environment_has_a_pip_of_its_own(user):
    assert str(user.site) in subprocess.check_output([user.home / "env/bin/pip", "--version"], text=True)


def test_neither_installs_a_file_with_another_hash(user):
    user.lock("0" * 64)
    assert user.install("no-index = true", PIP_FIND_LINKS=str(user.wheels)) is None
