"""Units of other users: root writes only where nobody else can, follows none of their links, runs none of their programs."""

import os
import pwd
import shutil
import stat
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from kvtierd.base.events import EventLog
from kvtierd.base.secrets.files import read_secret
from kvtierd.checks import CheckContext
from kvtierd.doctor.registry import all_checks
from kvtierd.endpoint.control import EndpointControl
from kvtierd.errors import HostError, KvtierError, MemcacheError
from kvtierd.host.memcache_tls import prepare_tls
from kvtierd.host.view import HostView
from kvtierd.memcache.health import ExpectedPool
from kvtierd.memcache.rest import MetaClient
from kvtierd.node.host_setup import make_directories, sync_files
from kvtierd.node.planning.inputs import inventory_of_this_host
from kvtierd.node.planning.writable_programs import writable_program_warnings
from kvtierd.observe.logs.follow import LogFollower
from kvtierd.plan.model import SECRET_MARK, FileSpec, MemcacheTls, MetaAddress, NodePlan, UnitSpec
from kvtierd.plugins import load_plugins
from kvtierd.pool.controller import PoolController
from kvtierd.pool.state_machine import PoolStateMachine
from kvtierd.settings import Settings
from tests.support.mocks import mock_of
from tests.support.node_lab import make_applier
from tests.support.waiting import PATIENCE_SECONDS
from tests.unit.node.apply_lab import emulated_node, write_settings

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root runs units as other users")

USER = "nobody"
OWNER = (pwd.getpwnam(USER).pw_uid, pwd.getpwnam(USER).pw_gid)
ROOT = (0, 0)
# Arguments of audit events: (a name, the descriptor of its directory).
CHANGES = {
    "os.mkdir": [(0, 2)], "os.rename": [(0, 2), (1, 3)], "os.remove": [(0, 1)], "os.rmdir": [(0, 1)],
    "os.chmod": [(0, 2)], "os.chown": [(0, 3)], "os.symlink": [(1, 2)], "os.link": [(1, 3)],
}  # fmt: skip


@pytest.fixture
def place() -> Iterator[Path]:
    """A directory that the user can reach; pytest's own is closed."""
    made = Path(tempfile.mkdtemp(prefix="kvtierd-test-users-"))
    made.chmod(0o755)
    yield made
    shutil.rmtree(made)


def owner(path: Path) -> tuple[int, int]:
    status = path.lstat()
    return status.st_uid, status.st_gid


def theirs(path: Path) -> Path:
    """A directory of the user's."""
    path.mkdir(parents=True)
    os.chown(path, *OWNER)
    return path


def link(path: Path, target: Path) -> None:
    """Put there by the user."""
    path.symlink_to(target)
    os.lchown(path, *OWNER)


def interpreter(place: Path) -> Path:
    """In a virtual environment of the user's; notes as whom it runs and what it could have learnt."""
    file = theirs(place / "venv") / "python"
    file.write_text('#!/bin/sh\necho "$(id -u) $(id -G) ${SECRET-}" >> "$0.ran"\nexit 1\n')
    file.chmod(0o755)
    return file


def ran_as(python: Path) -> set[str]:
    return set(Path(f"{python}.ran").read_text().splitlines())


AS_USER = {f"{OWNER[0]} {OWNER[1]} "}


@pytest.fixture
def settings(place: Path) -> Settings:
    paths = {n: str(place / n) for n in ("state", "runtime", "logs")}
    return Settings(pool={"dram": "1GiB"}, paths=paths, meta={"user": USER})


def plan(files: tuple[FileSpec, ...] = ()) -> NodePlan:
    unit = UnitSpec(
        id="kvtier-engine-e", kind="engine", name="e", argv=("x",), user=USER, files=tuple(f.path for f in files)
    )  # fmt: skip
    return NodePlan(node="n", series="A3", files=files, units=(unit,))


class Writes:
    """Notes the directories in which this process changes names, as they are at that moment."""

    def __init__(self) -> None:
        self.unsafe: list[str] = []
        self.seen = 0
        self.on = False
        sys.addaudithook(self._hear)

    def _hear(self, event: str, arguments: tuple[object, ...]) -> None:
        if not self.on:
            return
        places = CHANGES.get(event, [])
        if event == "open" and isinstance(arguments[2], int) and arguments[2] & (os.O_WRONLY | os.O_RDWR):
            places = [(0, -1)]
        for name, directory in places:
            if isinstance(arguments[name], int):
                continue  # by descriptor
            text = os.fsdecode(arguments[name])  # type: ignore[arg-type]
            at = arguments[directory] if directory >= 0 else -1
            if not text.startswith("/") and at == -1:
                continue  # opened in a directory's descriptor, which the event leaves out; its renaming does not
            self._look(event, Path(text if at == -1 else f"/proc/self/fd/{at}/{text}").parent)

    def _look(self, event: str, directory: Path) -> None:
        real = directory.resolve()
        if real.is_relative_to("/dev") or real.is_relative_to("/proc"):
            return
        self.seen += 1
        for above in (real, *real.parents):
            status = above.stat()
            open_to_all = status.st_mode & 0o022 and not status.st_mode & stat.S_ISVTX
            if status.st_uid or open_to_all:
                self.unsafe.append(f"{event} in {real}: {above} is user {status.st_uid}'s")


@pytest.mark.slow
async def test_a_plan_of_other_users_units(place: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    python = interpreter(place)
    for name in ("ca", "cert", "key", "libssl.so.3", "libcrypto.so.3"):
        (place / name).write_text(name)
    node = emulated_node(place, monkeypatch)
    applier = make_applier(node)
    write_settings(
        node.settings_file,
        high=90,
        more=f'[meta]\nuser = "{USER}"\npython = "{python}"\nversion = "1.3.0"\nendpoint = "direct"\ntls = true\n'
        f'openssl = "{place}"\n[cluster.tls]\nca = "{place}/ca"\ncert = "{place}/cert"\nkey = "{place}/key"\n'
        f'[[engine]]\nname = "e"\nplugin = "refengine"\nuser = "{USER}"\n',
    )
    writes = Writes()
    writes.on = True
    try:
        for _ in range(2):
            await applier.reload(False)
    finally:
        writes.on = False
    assert writes.seen > 10
    assert writes.unsafe == []
    assert ran_as(python) == AS_USER
    own = {p: owner(place / p) for p in ("logs/memcache", "state/engines/e", "runtime/memcache-tls/node.key")}
    assert set(own.values()) == {OWNER}


def test_tls_gives_no_directory_away_by_a_link(place: Path) -> None:
    """At first the user's own directory, as an earlier release left it."""
    victim, directory = place / "victim", theirs(place / "tls")
    victim.mkdir(mode=0o700)
    link(directory / "openssl", victim)
    for name in ("ca", "cert", "key", "libssl.so.3", "libcrypto.so.3"):
        (place / name).write_text(name)
    files = {name: str(place / name) for name in ("ca", "cert", "key")}
    prepare_tls(MemcacheTls(directory=str(directory), openssl=str(place), **files), OWNER)
    assert owner(victim) == ROOT
    assert stat.S_IMODE(victim.stat().st_mode) == 0o700
    assert list(victim.iterdir()) == []
    assert owner(directory) == owner(directory / "openssl") == ROOT, "taken back"
    assert owner(directory / "openssl" / "libssl.so") == OWNER


def test_tls_copies_nothing_for_a_user_that_the_user_could_not_read(place: Path) -> None:
    libraries, secret = theirs(place / "lib"), place / "secret"
    secret.write_text("root's")
    (libraries / "libcrypto.so.3").write_text("x")
    link(libraries / "libssl.so.3", secret)
    files = dict.fromkeys(("ca", "cert", "key"), str(secret))
    with pytest.raises(HostError, match="a link of user"):
        prepare_tls(MemcacheTls(directory=str(place / "tls"), openssl=str(libraries), **files), OWNER)


@pytest.mark.parametrize("where", ["logs/memcache", "state/engines/e"])
def test_no_unit_s_directory_is_given_away_by_a_link(place: Path, settings: Settings, where: str) -> None:
    victim = place / "victim"
    victim.mkdir()
    link(theirs((place / where).parent) / Path(where).name, victim)
    with pytest.raises(HostError, match="a link of user"):
        make_directories(settings, plan())
    assert owner(victim) == ROOT


def test_links_of_root_and_to_what_is_the_user_s_own_are_followed(place: Path, settings: Settings) -> None:
    (place / "disk").mkdir()
    (place / "logs").symlink_to("disk")
    make_directories(settings, plan())
    assert owner(place / "disk" / "memcache") == OWNER
    log = theirs(place / "big") / "mmc-meta.log"
    log.write_text("a line\n")
    os.chown(log, *OWNER)
    link(place / "disk/memcache/mmc-meta.log", log)
    assert LogFollower(place / "logs/memcache/mmc-meta.log", from_start=True).read() == b"a line\n"


@pytest.mark.slow
def test_files_of_an_engine_are_written_as_its_user(place: Path, settings: Settings) -> None:
    work = place / "state/engines/e"
    files = (
        FileSpec(path=f"{work}/key", mode="0600", content=f"key: {SECRET_MARK}\n", user=USER),
        FileSpec(path=f"{work}/python/package/a.py", content="1\n", user=USER),
    )
    make_directories(settings, plan(files))
    assert sync_files(files) == [f.path for f in files]
    assert {owner(Path(f.path)) for f in files} == {OWNER}
    secret = read_secret(files[0].path)
    assert sync_files(files) == []
    assert read_secret(files[0].path) == secret
    # The user now wants root's hand in another directory.
    victim = place / "victim"
    victim.mkdir()
    shutil.rmtree(work / "python")
    link(work / "python", victim)
    with pytest.raises(KvtierError, match="as nobody"):
        sync_files(files)
    assert list(victim.iterdir()) == []


def test_what_root_wrote_into_a_user_s_directory_goes_on(place: Path, settings: Settings) -> None:
    """As an earlier release left it: directories and files of root's in the engine's."""
    below = place / "state/engines/e/python/package"
    below.mkdir(parents=True)
    closed = place / "state/engines/e/closed"
    closed.mkdir(mode=0o700)
    for name in ("a.py", "b.py"):
        (below / name).write_text("1\n")
    old = tuple(FileSpec(path=str(below / name), content="1\n", user=USER) for name in ("a.py", "b.py"))
    files = (*old, FileSpec(path=str(closed / "c"), content="", user=USER))
    make_directories(settings, plan(files))
    assert sync_files(old) == [], "nothing is written only for its owner's sake"
    changed = (old[0].model_copy(update={"content": "2\n"}), old[1])
    assert sync_files(changed) == [old[0].path]
    assert [p.read_text() for p in sorted(below.iterdir())] == ["2\n", "1\n"]
    assert owner(closed) == ROOT, "what was closed to the user stays so"


def test_an_engine_that_is_root_s_again_has_its_directory_back(place: Path, settings: Settings) -> None:
    make_directories(settings, plan())
    unit = plan().units[0].model_copy(update={"user": None})
    make_directories(settings, plan().model_copy(update={"units": (unit,)}))
    assert owner(place / "state/engines/e") == ROOT


def test_a_log_that_is_a_link_to_root_s_file_is_not_read(place: Path) -> None:
    secret = place / "secret"
    secret.write_text("root's\n")
    logs = theirs(place / "logs")
    link(logs / "file.log", secret)
    link(logs / "directory", place)
    for path in (logs / "file.log", logs / "directory/secret"):
        follower = LogFollower(path, from_start=True)
        assert follower.read() == b""
        assert "a link of user" in follower.problem
        with pytest.raises(OSError, match="a link of user"):
            HostView().read(str(path))


def test_a_secret_is_not_read_through_a_directory_that_is_a_link(place: Path) -> None:
    (place / "key").write_text("key: abcdefghijklmnopqrstuvwxyz\n")
    (place / "key").chmod(0o600)
    link(theirs(place / "work") / "below", place)
    with pytest.raises(OSError, match="a link of user"):
        read_secret(str(place / "work/below/key"))


@pytest.mark.parametrize("named", [USER, None])
async def test_an_interpreter_is_asked_as_its_user(
    place: Path, monkeypatch: pytest.MonkeyPatch, named: str | None
) -> None:
    """Named by the settings, or known by who owns the virtual environment."""
    monkeypatch.setenv("SECRET", "root's")
    python = interpreter(place)
    unit = {"python": str(python)} | ({"user": named} if named else {})
    engine = {"name": "e", "plugin": "vllm-ascend", "devices": [0], **unit}
    settings = Settings(pool={"dram": "1GiB"}, meta=unit, engine=[engine])
    inventory = await inventory_of_this_host(settings, load_plugins())
    assert ran_as(python) == AS_USER
    # Doctor imports MemCache where it was found.
    found = inventory.memcache[0].model_copy(update={"problem": None})

    async def known() -> object:
        return inventory.model_copy(update={"memcache": (found,)})

    context = CheckContext(HostView(), inventory=known, settings=settings)  # type: ignore[arg-type]
    (check,) = (c for c in all_checks(load_plugins()) if c.id == "memcache.import")
    await check.examine(context)  # type: ignore[misc]
    assert len(Path(f"{python}.ran").read_text().splitlines()) == 2
    assert ran_as(python) == AS_USER


async def test_the_system_s_own_interpreter_is_run_as_the_unit_s_user_too(place: Path) -> None:
    program = place / "python"
    program.write_text("#!/bin/sh\nid -u\n")
    program.chmod(0o755)
    run = HostView().runner.run
    assert (await run([str(program)], timeout_seconds=PATIENCE_SECONDS)).stdout == "0\n"
    assert (await run([str(program)], timeout_seconds=PATIENCE_SECONDS, user=USER)).stdout == f"{OWNER[0]}\n"
    program.chmod(0o700)
    refused = await run([str(program)], timeout_seconds=PATIENCE_SECONDS, user=USER)
    assert refused.error == f"cannot be run as {USER}: Permission denied"
    assert (
        "no user 'no-such-user'"
        in (await run(["id"], timeout_seconds=PATIENCE_SECONDS, user="no-such-user")).error
    )


async def test_the_pool_is_purged_by_the_interpreter_s_owner(place: Path) -> None:
    python = interpreter(place)
    urls = dict.fromkeys(MetaAddress.model_fields, "tcp://127.0.0.1:1")
    keeper = PoolController(
        NodePlan(node="n", series="A3", meta=MetaAddress(**urls)),
        PoolStateMachine(ExpectedPool(0, 0, 1)),
        state_file=place / "tier.json", endpoint=None, purge_argv=(str(python), "purge"), purge_env={"PATH": "/bin"},
        events=EventLog(place),
    )  # fmt: skip
    with pytest.raises(MemcacheError, match="could not be purged"):
        await keeper.purge()
    assert ran_as(python) == AS_USER


async def test_the_purge_is_the_meta_service_s_user_s(place: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    node = emulated_node(place, monkeypatch)
    applier = make_applier(node)
    write_settings(node.settings_file, high=90, more=f'[meta]\nuser = "{USER}"\n')
    await applier.reload(False)
    seen = []

    async def run(*_: object, user: str | None, **__: object) -> object:
        seen.append(user)
        return SimpleNamespace(timed_out=False, ok=True)

    node.access.view.runner = SimpleNamespace(run=run)
    keeper = applier._on_plan.__self__.controller
    keeper._endpoint = mock_of(EndpointControl)
    keeper.removal._client = mock_of(MetaClient, metrics_text=mock.AsyncMock(return_value=""))
    await keeper.purge()
    assert seen == [USER]


@pytest.mark.parametrize(("change", "who"), [("owner", f"user {OWNER[0]}"), ("mode", "everybody"), ("", "")])
def test_it_is_said_who_can_change_what_runs_as_root(place: Path, change: str, who: str) -> None:
    (place / "venv").mkdir()
    if change == "owner":
        os.chown(place / "venv", *OWNER)
    elif change == "mode":
        (place / "venv").chmod(0o777)
    program = str(place / "venv" / "python")
    unit = UnitSpec(id="kvtier-meta-main", kind="meta", name="main", argv=(program,))
    said = writable_program_warnings(NodePlan(node="n", series="A3", units=(unit, *plan().units)))
    assert [text.partition(":")[0] for text in said] == [
        f"kvtier-meta-main runs {program} as root, and {who} can change that"
    ] * bool(who)
