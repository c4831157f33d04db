"""Finds the built packages, and the tools that check them."""

import shutil
from pathlib import Path

import pytest


def needs(tool: str, package: str) -> None:
    if shutil.which(tool) is None:
        pytest.skip(f"{tool} is missing: apt-get install {package}")


def deb(dist: Path, name: str = "kvtierd", arch: str = "amd64") -> Path:
    (found,) = dist.glob(f"{name}_*_{arch}.deb")
    return found


def rpm(dist: Path, name: str = "kvtierd", arch: str = "x86_64") -> Path:
    (found,) = dist.glob(f"{name}-[0-9]*.{arch}.rpm")
    return found


def base_debs(dist: Path, *plugins: str) -> list[Path]:
    """What every host needs, and these plugins."""
    names = ("kvtierd-memcache", "kvtierd", *(f"kvtierd-plugin-{name}" for name in plugins))
    return [deb(dist, name, "all" if name.endswith(("vllm", "sglang")) else "amd64") for name in names]
