"""The engine's image as upstream's sources describe it: with pip, MemCache 1.2.0, and a torch that needs the driver."""

import platform
import shutil
import subprocess
import sys
from pathlib import Path

from tests.host.engine_image import IMAGE, PREFIX
from tests.host.npu_host import NpuHost
from tests.support.debian import GUEST_PYTHON
from tests.support.guest import ROOT, cached

UPSTREAM_IMAGE = "localhost/vllm-ascend:upstream"
_VERSIONS = ("1.2.0", "1.3.0")
_DOCKERFILE = f"""
FROM {IMAGE}
ENV PIP_NO_INDEX=1 PIP_FIND_LINKS=/opt/wheels
COPY . /opt/wheels
RUN python3 $(echo /opt/wheels/pip-*.whl)/pip install --no-compile pip memcache-hybrid==1.2.0 memfabric-hybrid==1.2.0 \\
    && mv /opt/wheels/torch.py {PREFIX}/lib/python{GUEST_PYTHON}/site-packages
"""


def build_upstream_image(host: NpuHost, client: str = "docker") -> None:
    """Builds ``UPSTREAM_IMAGE`` in the guest. Its pip can install the quick start's MemCache without a network."""
    wheels = cached(
        f"host/wheels-{'-'.join(_VERSIONS)}-{platform.machine()}-{GUEST_PYTHON}", _download_wheels
    )
    context = shutil.copytree(wheels, host.guest.shared / "upstream")
    (context / "Dockerfile").write_text(_DOCKERFILE)
    # The image has the emulated libascend_hal.so as a part of CANN. This library is the one that comes from the host.
    torch = (ROOT / "tests/support/stand_in_torch.py").read_text()
    (context / "torch.py").write_text(torch.replace("libascend_hal.so", "libdrvdsmi_host.so"))
    host.run(client, "build", "--tag", UPSTREAM_IMAGE, "/mnt/upstream", timeout=600)
    shutil.rmtree(context)


def _download_wheels(directory: Path) -> None:
    pip = [sys.executable, "-m", "pip", "download", "--quiet", "--no-deps", "--only-binary", ":all:"]
    for version in _VERSIONS:
        wheels = ["pip==24.3.1", f"memcache-hybrid=={version}", f"memfabric-hybrid=={version}"]
        subprocess.run(
            [*pip, "--python-version", GUEST_PYTHON, "--dest", directory, *wheels], check=True, timeout=600
        )
