"""The files of a container image that is shaped like vLLM Ascend's official one, and the stand-ins' libraries."""

import hashlib
import json
import platform
import re
import shutil
import subprocess
import sys
from pathlib import Path

from kvtierd.emulator.build import LIBRARY_NAMES
from kvtierd.memcache.install import LOCK
from tests.support.debian import GUEST_PYTHON
from tests.support.guest import ROOT, cached, debian, suite

STAND_INS = Path(__file__).with_name("stand_ins")
IMAGE = "localhost/vllm-ascend:v0.23.0"  # a pull of this name stays in the guest
VERSIONS = {"vllm": "0.23.0", "vllm-ascend": "0.23.0"}
PREFIX = f"/usr/local/python{GUEST_PYTHON}.2"
PYTHON = f"{PREFIX}/bin/python3"
CANN = "/usr/local/Ascend/cann-9.0.1"
SCRIPTS = {
    "/usr/local/Ascend/ascend-toolkit/set_env.sh": "toolkit.sh",
    f"{CANN}/share/info/ascendnpu-ir/bin/set_env.sh": "compiler.sh",
    "/usr/local/Ascend/nnal/atb/set_env.sh": "atb.sh",
}
JEMALLOC = f"/usr/lib/{platform.machine()}-linux-gnu/libjemalloc.so.2"
PRELOAD = "/usr/lib/libascend-kernel.so"
_DRIVER = "/usr/local/Ascend/driver/lib64"
_SOURCED = " && ".join(f"source {script}" for script in SCRIPTS)
INSTRUCTIONS = (
    f"ENV PATH=/opt/image-only/bin:{PREFIX}/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    f"ENV LD_LIBRARY_PATH=/opt/image-only/lib:{_DRIVER}:{_DRIVER}/common:{_DRIVER}/driver",
    "ENV PYTHONPATH=/opt/image-only/python",
    "WORKDIR /workspace",
    "ENTRYPOINT " + json.dumps(["/bin/bash", "-c", f'{_SOURCED} && exec "$@"', "--"]),
    'CMD ["/bin/bash"]',
)
_PROFILE = ROOT / "plugins/kvtierd-vllm/src/kvtierd_vllm/profiles/vllm-ascend-0.23.0.post1.json"
_EMULATOR = ROOT / "kvtierd/emulator"
_REFENGINE = ROOT / "plugins/kvtierd-refengine/src/kvtierd_refengine"
_QUANTITIES = ROOT / "kvtierd/quantities.py"  # all that the reference engine's server takes from kvtierd
_LEFT_OUT = ("./usr/share/doc", "./usr/share/locale", "./usr/share/man", "./var/cache", "./var/lib/apt")


def built() -> Path:
    """A directory with ``image.tar``, the libraries, and in ``added`` what the image has beyond Debian."""
    # NumPy's locked release is for later Pythons only.
    libraries = [pin for pin in re.findall(r"(?m)^\w\S+", LOCK.read_text()) if not pin.startswith("numpy")]
    sources = [Path(__file__), _PROFILE, *_EMULATOR.glob("ascend_*"), _QUANTITIES, *_REFENGINE.glob("*.py")]
    sources += [*STAND_INS.glob("driver/*.c"), *STAND_INS.glob("cann/*"), *STAND_INS.glob("engine/*.py")]
    digest = hashlib.sha256(b"".join(source.read_bytes() for source in sorted(sources)))
    digest.update(repr(libraries).encode())
    name = f"host/image-{suite()}-{platform.machine()}-{digest.hexdigest()[:12]}"
    return cached(name, lambda directory: _build(directory, libraries))


def write(root: Path, path: str, text: str, mode: int = 0o644) -> None:
    """Writes a file of the system at ``root``."""
    file = root / path.lstrip("/")
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)
    file.chmod(mode)


def _build(directory: Path, libraries: list[str]) -> None:
    base = debian(
        f"engine-{suite()}-{platform.machine()}-2", "python3,procps,libstdc++6,libjemalloc2,libnuma1"
    )
    added = directory / "added"
    _compile(directory / "kernel.so", STAND_INS / "driver/kernel.c")
    _compile(directory / "hal.so", STAND_INS / "driver/hal.c")
    _add_cann(added)
    _add_python(added, libraries)
    _add_vllm(added)
    (added / "usr/lib").mkdir()
    shutil.copy(directory / "kernel.so", added / PRELOAD.lstrip("/"))
    write(added, "/etc/ld.so.preload", f"{PRELOAD}\n")
    write(added, "/opt/image-only/python/image_only.py", "")
    write(added, "/opt/image-only/bin/image-only", "#!/bin/sh\n", 0o755)
    (added / "workspace").mkdir()
    bashrc = f"export LD_PRELOAD={JEMALLOC}:\nexport LD_LIBRARY_PATH=$LD_LIBRARY_PATH:/usr/local/lib\n"
    write(added, "/root/.bashrc", (base / "root/.bashrc").read_text() + bashrc)
    (added / "root").chmod(0o700)
    whole = directory / "whole"
    subprocess.run(["cp", "-al", base, whole], check=True)
    subprocess.run(["cp", "-al", "--remove-destination", f"{added}/.", whole], check=True)
    left_out = [f"--exclude={path}" for path in _LEFT_OUT]
    subprocess.run(["tar", "-cf", directory / "image.tar", *left_out, "-C", whole, "."], check=True)
    shutil.rmtree(whole)


def _compile(library: Path, *arguments: str | Path) -> None:
    library.parent.mkdir(parents=True, exist_ok=True)
    subprocess.run(["cc", "-O2", "-shared", "-fPIC", "-pthread", "-o", library, *arguments], check=True)


def _add_cann(root: Path) -> None:
    """The emulated driver in the place of CANN's libraries, with the real one's habit of opening the cards."""
    home = root / CANN.lstrip("/")
    first, *others = (home / "lib64" / name for name in LIBRARY_NAMES)
    renamed = ("-DWITH_CANN", "-DaclrtSetDevice=emulatedSetDevice", "-Wl,-Bsymbolic")
    # Without redirect.c, whose open() would pass by the stand-in for the kernel.
    _compile(first, *renamed, *_EMULATOR.glob("ascend_*.c"), STAND_INS / "driver/hal.c")
    for other in others:
        other.hardlink_to(first)
    (home / "opp").mkdir()
    for path, name in SCRIPTS.items():
        write(root, path, (STAND_INS / "cann" / name).read_text(), 0o755)
    write(home, "set_env.sh", (STAND_INS / "cann/toolkit.sh").read_text(), 0o755)
    write(home, "tools/bishengir/bin/bishengir-compile", "#!/bin/sh\n", 0o755)
    write(home, f"{platform.machine()}-linux/ascend_toolkit_install.info", "version=9.0.1\n")
    (home.parent / "cann").symlink_to(home.name)
    (home.parent / "ascend-toolkit/latest").symlink_to(f"../{home.name}")
    (home.parent / "nnal/atb/latest/atb/cxx_abi_1/lib").mkdir(parents=True)


def _site(root: Path) -> Path:
    return root / f"{PREFIX.lstrip('/')}/lib/python{GUEST_PYTHON}/site-packages"


def _add_python(root: Path, libraries: list[str]) -> None:
    """An interpreter outside the usual PATH, with MemCache and without kvtierd."""
    write(root, f"{PREFIX}/pyvenv.cfg", "home = /usr/bin\ninclude-system-site-packages = false\n")
    programs = root / PREFIX.lstrip("/") / "bin"
    programs.mkdir()
    for name in ("python", "python3", f"python{GUEST_PYTHON}"):
        (programs / name).symlink_to(f"/usr/bin/python{GUEST_PYTHON}")
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-compile", "--only-binary", ":all:"]
    target = ["--python-version", GUEST_PYTHON, "--target", _site(root)]
    subprocess.run([*pip, *target, *libraries, "numpy"], check=True, timeout=600)


def _add_vllm(root: Path) -> None:
    site = _site(root)
    for name, version in VERSIONS.items():
        metadata = f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n"
        write(site, f"{name.replace('-', '_')}-{version}.dist-info/METADATA", metadata)
        write(site, f"{name.replace('-', '_')}/__init__.py", "")
    write(site, "torch_npu.py", (STAND_INS / "engine/torch_npu.py").read_text())
    write(site, "vllm/entrypoints/openai/api_server.py", (STAND_INS / "engine/api_server.py").read_text())
    write(site, "vllm/entrypoints/openai/profile.json", _PROFILE.read_text())
    additional, store = (table["keys"] for table in json.loads(_PROFILE.read_text())["tables"].values())
    write(site, "vllm_ascend/ascend_config.py", f"KEYS = {additional}\n")
    write(site, "vllm_ascend/distributed/store.py", f"KEYS = {store}\n")
    program = f"#!{PYTHON}\nfrom vllm.entrypoints.openai.api_server import main\n\nmain()\n"
    write(root, f"{PREFIX}/bin/vllm", program, 0o755)
    shutil.copytree(_REFENGINE, root / "opt/refengine" / _REFENGINE.name)
    write(root, "/opt/refengine/kvtierd/quantities.py", _QUANTITIES.read_text())
