"""The files that the build makes: which, what is in them, and that they are the same each time."""

import hashlib
import os
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from kvpack import memcache
from kvpack.environments import KVTIERD, MEMCACHE
from kvpack.nfpm import Package, Release, build_package

from tests.packaging.built import deb, needs, rpm
from tests.support.debian import ROOT, build_packages

X_Y = KVTIERD.x_y
SITE = f"/{KVTIERD.site}"
PLUGINS = ("kvtierd-plugin-vllm", "kvtierd-plugin-sglang")


def deb_files(package: Path) -> dict[str, str]:
    """Path -> mode as ls writes it."""
    lines = subprocess.run(
        ["dpkg-deb", "--contents", str(package)], capture_output=True, text=True, check=True
    ).stdout
    rows = [line.split(maxsplit=5) for line in lines.splitlines()]
    assert all(row[1] == "root/root" for row in rows)
    return {row[5].split(" -> ")[0].lstrip(".").rstrip("/"): row[0] for row in rows}


def test_all_packages_are_there(dist: Path) -> None:
    names = {
        p.name.split("_")[0] if p.suffix == ".deb" else p.name.split("-0")[0].split("-1")[0]
        for p in dist.glob("kvtierd*")
    }
    assert names == {"kvtierd", "kvtierd-memcache", *PLUGINS, "kvtierd-plugin-refengine", "kvtierd-gateway"}
    assert len(list(dist.glob("kvtierd_*.deb"))) == len(list(dist.glob("kvtierd-[0-9]*.rpm"))) == 2
    for name in PLUGINS:
        assert len(list(dist.glob(f"{name}?*"))) == 2  # no machine code: one of each for every machine


def test_a_checkout_at_another_depth_gives_the_same_bytes(
    dist: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    copy, out = tmp_path.joinpath(*ROOT.parts[1:]), tmp_path / "again"
    ignored = shutil.ignore_patterns(".git", ".venv", ".*cache", "__pycache__", "dist")
    shutil.copytree(ROOT, copy, symlinks=True, ignore=ignored)
    with deb(dist).open("rb") as archive:  # the time in the first member's header
        monkeypatch.setenv("SOURCE_DATE_EPOCH", archive.read(36)[24:].decode().strip())
    again = build_packages(out, "--arch", "x86_64", source=copy)
    assert len(again) == 14
    for path in again:
        first = hashlib.sha256((dist / path.relative_to(out)).read_bytes()).hexdigest()
        assert hashlib.sha256(path.read_bytes()).hexdigest() == first, path.name


@pytest.mark.parametrize("form", ["deb", "rpm"])
def test_a_link_is_packed_alike_from_every_working_directory(
    form: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    root = tmp_path / "root"
    root.mkdir()
    (root / "link").symlink_to("../../../bin/sh")
    package, release = (
        Package("link", "noarch", "A link", "A link."),
        Release("1", "1", 1_700_000_000, "T <t@example.org>"),
    )
    scripts = ROOT / "packaging/scripts"
    made = set()
    for directory in ("/", root):
        monkeypatch.chdir(directory)
        made.add(
            build_package(package, release, form, [root], scripts, tmp_path / "work", tmp_path).read_bytes()
        )
    assert len(made) == 1


def test_memcache_is_in_its_own_package_only(dist: Path) -> None:
    files = deb_files(deb(dist, "kvtierd-memcache"))
    assert {f"/{MEMCACHE.site}/memcache_hybrid", f"{MEMCACHE.prefix}/bin/python"} <= files.keys()
    assert not [
        path for path in deb_files(deb(dist)) if "_hybrid" in path or path.startswith(MEMCACHE.prefix)
    ]


def test_another_memcache_of_the_index_is_staged_with_its_memfabric(tmp_path: Path) -> None:
    memcache.stage_memcache(tmp_path, "1.2.1", "x86_64", ROOT / ".cache/packages")
    staged = {path.parents[1].name for path in (tmp_path / MEMCACHE.site).glob("mem*/licenses/LICENSE")}
    assert staged == {"memcache_hybrid-1.2.1.dist-info", "memfabric_hybrid-1.2.1.dist-info"}


def test_the_minimal_package_lacks_only_libraries(dist: Path) -> None:
    full, minimal = deb_files(deb(dist)).keys(), deb_files(deb(dist / "minimal")).keys()
    assert minimal < full
    assert {f"{SITE}/numpy", f"{SITE}/matplotlib"} <= full - minimal
    assert all(path.startswith(SITE) and not path.startswith(f"{SITE}/kvtierd") for path in full - minimal)


def test_contents_of_the_deb(dist: Path) -> None:
    files = deb_files(deb(dist))
    for path in (
        "/usr/bin/kvtierctl", "/usr/sbin/kvtierd", "/usr/lib/systemd/system/kvtierd.service",
        "/usr/lib/systemd/system/kvtierd-hugepages.service", "/usr/lib/systemd/system/kvtierd.slice",
        "/usr/lib/systemd/system-preset/80-kvtierd.preset", "/usr/lib/sysusers.d/kvtierd.conf",
        "/usr/lib/tmpfiles.d/kvtierd.conf", "/usr/share/kvtierd/kvtierd.toml", "/usr/share/man/man8/kvtierd.8.gz",
        "/usr/share/man/man1/kvtierctl.1.gz", "/usr/share/man/man5/kvtierd.toml.5.gz",
        "/usr/share/bash-completion/completions/kvtierctl", "/usr/share/zsh/vendor-completions/_kvtierctl",
        "/usr/share/doc/kvtierd/README.md", "/usr/share/doc/kvtierd/plugins/kvtierd-vllm/README.md",
        "/usr/share/doc/kvtierd/operator.md", "/usr/share/doc/kvtierd/copyright", f"{SITE}/kvtierd/daemon/loop.py",
    ):  # fmt: skip
        assert path in files, path
    unwanted = {"setuptools", "activate", "RECORD", "direct_url.json", "tests"}
    assert not [f for f in files if unwanted & set(f.split("/")) and "/skeleton/" not in f]
    assert not [f for f, mode in files.items() if mode[5] == "w" or mode[8] == "w"], "writable for others"
    modules = [f for f in files if f.startswith(f"{SITE}/kvtierd/") and f.endswith(".py")]
    for module in modules:
        directory, name = module.rsplit("/", 1)
        assert f"{directory}/__pycache__/{name[:-3]}.cpython-{X_Y.replace('.', '')}.pyc" in files


def test_nothing_of_the_building_machine_is_inside(dist: Path, tmp_path: Path) -> None:
    subprocess.run(["dpkg-deb", "--extract", str(deb(dist)), str(tmp_path)], check=True)
    site = tmp_path / SITE.lstrip("/")
    for path in site.rglob("kvtierd*/**/*.pyc"):
        data = path.read_bytes()
        assert data[4:8] == b"\x01\0\0\0", f"{path} is not unchecked-hash"
        assert str(ROOT).encode() not in data
        assert b"kvtierd-packages-" not in data
    assert (tmp_path / "usr/lib/kvtierd/bin/python").readlink() == Path(f"python{X_Y}")
    assert (
        subprocess.run(["grep", "-rlF", f"{ROOT}/", tmp_path / "usr/lib"], capture_output=True).stdout == b""
    )


def test_the_architectures_have_machine_code_of_their_own(dist: Path, tmp_path: Path) -> None:
    for arch, machine in (("amd64", 62), ("arm64", 183)):
        target = tmp_path / arch
        subprocess.run(["dpkg-deb", "--extract", str(deb(dist, arch=arch)), str(target)], check=True)
        machines = set()
        for path in target.rglob("*.so*"):
            start = path.read_bytes()[:20]
            if start[:4] == b"\x7fELF":
                machines.add(int.from_bytes(start[18:20], "little"))
        assert machines == {machine}
    modules = [
        {f for f in deb_files(deb(dist, arch=arch)) if f.endswith(".py") and "/site-packages/kvtierd" in f}
        for arch in ("amd64", "arm64")
    ]
    assert modules[0]
    assert modules[0] == modules[1]


@pytest.mark.parametrize("arch", ["amd64", "arm64"])
@pytest.mark.parametrize("directory", [".", "minimal"])
def test_the_main_package_has_the_gateway(dist: Path, directory: str, arch: str) -> None:
    files = deb_files(deb(dist / directory, arch=arch))
    for name in ("kvtierd/gateway/run_smg.py", "httptools", "msgspec", "uvloop", "xxhash"):
        assert f"{SITE}/{name}" in files
    assert f"{SITE}/smg" not in files


@pytest.mark.parametrize(("arch", "rpm_arch"), [("amd64", "x86_64"), ("arm64", "aarch64")])
def test_the_gateway_package_is_empty_and_runs_nothing_at_its_removal(
    dist: Path, tmp_path: Path, arch: str, rpm_arch: str
) -> None:
    package = deb(dist, "kvtierd-gateway", arch)
    assert [path for path in deb_files(package) if path.startswith("/usr/lib")] == []
    subprocess.run(["dpkg-deb", "--control", package, tmp_path], check=True)
    assert not {"prerm", "postrm"} & set(os.listdir(tmp_path))
    needs("rpm", "rpm")
    query = ["rpm", "-qp", rpm(dist, "kvtierd-gateway", rpm_arch)]
    assert "/usr/lib" not in subprocess.check_output([*query, "--list"], text=True)
    scripts = subprocess.check_output([*query, "--queryformat", "%{PREUN} %{POSTUN}"], text=True)
    assert scripts == "(none) (none)"


@pytest.mark.parametrize("directory", [".", "minimal"])
def test_the_main_package_pushes_no_gateway_package_out(dist: Path, directory: str) -> None:
    """Removing that of 0.7.0 stops the gateway."""
    fields = subprocess.check_output(["dpkg-deb", "--field", deb(dist / directory)], text=True)
    assert "kvtierd-gateway" not in fields
    needs("rpm", "rpm")
    query = ["rpm", "-qp", "--conflicts", "--obsoletes", "--provides", rpm(dist / directory)]
    assert "kvtierd-gateway" not in subprocess.check_output(query, text=True)


def test_both_formats_install_the_same(dist: Path) -> None:
    needs("rpm", "rpm")
    listed = subprocess.run(
        ["rpm", "-qlp", str(rpm(dist))], capture_output=True, text=True, check=True
    ).stdout
    in_rpm = {f for f in listed.splitlines() if f.startswith(("/usr/lib/", "/etc/", "/usr/bin", "/usr/sbin"))}
    shared = (
        "",
        "/usr",
        "/etc",
        "/usr/lib",
        "/usr/lib/systemd",
        "/usr/lib/sysusers.d",
        "/usr/lib/tmpfiles.d",
    )
    in_deb = {
        f for f in deb_files(deb(dist)) if f.startswith(("/usr/lib/", "/etc/", "/usr/bin", "/usr/sbin"))
    }
    assert in_deb - in_rpm <= {
        *shared,
        "/usr/bin",
        "/usr/sbin",
        "/usr/lib/systemd/system",
        "/usr/lib/systemd/system-preset",
    }
    assert in_rpm - in_deb == {"/etc/kvtierd/kvtierd.toml"}  # the .deb's postinst makes it


def test_the_settings_file_is_one_that_upgrades_keep(dist: Path) -> None:
    done = subprocess.run(["dpkg-deb", "--info", str(deb(dist)), "conffiles"], capture_output=True, text=True)
    assert done.stdout.split() == [], "dpkg would ask about it"
    assert "/etc/kvtierd/kvtierd.toml" not in deb_files(deb(dist))
    needs("rpm", "rpm")
    done = subprocess.run(["rpm", "-qcp", str(rpm(dist))], capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["/etc/kvtierd/kvtierd.toml"]


def test_dependencies(dist: Path) -> None:
    def fields(package: Path) -> str:
        return subprocess.run(
            ["dpkg-deb", "--field", str(package)], capture_output=True, text=True, check=True
        ).stdout

    assert "Depends: kvtierd-memcache, libc6 (>= 2.28), " in fields(deb(dist))
    assert f"Provides: kvtierd-python{X_Y}\n" in fields(deb(dist))
    for name in PLUGINS:
        assert f", kvtierd-python{X_Y}\n" in fields(deb(dist, name, "all"))
        assert "Depends: kvtierd (>= " in fields(deb(dist, name, "all"))
    needs("rpm", "rpm")
    required = subprocess.run(
        ["rpm", "-qp", "--requires", str(rpm(dist))], capture_output=True, text=True, check=True
    )
    assert "python" not in required.stdout


def test_lintian_finds_nothing(dist: Path, tmp_path: Path) -> None:
    needs("lintian", "lintian")
    arm = sorted(dist.glob("*_arm64.deb"))
    others = sorted(set(dist.glob("*.deb")) - set(arm))

    def lint(packages: list[Path]) -> tuple[int, str]:
        done = subprocess.run(
            ["lintian", "--allow-root", *packages],
            env={**os.environ, "TMPDIR": str(tmp_path)},  # it leaves files behind there
            capture_output=True,
            text=True,
        )
        return done.returncode, done.stdout

    with ThreadPoolExecutor() as threads:
        assert list(threads.map(lint, [arm, others])) == [(0, ""), (0, "")]


def test_rpmlint_finds_nothing(dist: Path) -> None:
    needs("rpmlint", "rpmlint")
    packages = [str(p) for p in sorted(dist.glob("*.rpm"))]
    done = subprocess.run(
        ["rpmlint", "--config", str(ROOT / "packaging/rpmlint.toml"), *packages],
        capture_output=True,
        text=True,
    )
    assert "; 0 errors, 0 warnings" in done.stdout.replace("specfiles checked; ", "; "), done.stdout
    assert done.returncode == 0


@pytest.mark.parametrize("form", ["deb", "rpm"])
def test_scripts_are_sound_shell(dist: Path, form: str, tmp_path: Path) -> None:
    if form == "deb":
        subprocess.run(["dpkg-deb", "--control", str(deb(dist)), str(tmp_path)], check=True)
        scripts = {n: (tmp_path / n).read_text() for n in ("preinst", "postinst", "prerm", "postrm")}
    else:
        needs("rpm", "rpm")
        tags = ("PREIN", "POSTIN", "PREUN", "POSTUN", "POSTTRANS")
        scripts = {
            tag: subprocess.run(
                ["rpm", "-qp", "--queryformat", f"%{{{tag}}}", str(rpm(dist))],
                capture_output=True,
                text=True,
                check=True,
            ).stdout
            for tag in tags
        }
    for name, text in scripts.items():
        assert len(text) > 20, name
        subprocess.run(["sh", "-n"], input=text, text=True, check=True)
        # An upgrade restarts the daemon and nothing else.
        assert "restart kvtierd.service" not in text.replace("try-restart kvtierd.service", "")
