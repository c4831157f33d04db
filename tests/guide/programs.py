"""The interpreters, libraries and models that the guide's lab runs."""

import fcntl
import os
import shlex
import subprocess
import sys
from pathlib import Path

from kvtierd_vllm import tiny_model

from tests.support import releases
from tests.support.environments import CACHE, VLLM_ASCEND_0_13, VLLM_CPU, environment, python_of
from tests.support.interpreters import site_of
from tests.versions.interpreters import interpreter

HERE = Path(__file__).parent
RELEASE = os.environ.get("RELEASE")  # a release or commit; without it, this checkout is tested
ENVIRONMENT_OF_MEMCACHE = {"1.0.0": VLLM_ASCEND_0_13, "1.3.0": VLLM_CPU}


def generated_model(size="tiny"):
    """Its directory in the cache. vLLM 0.13 cannot read the tokenizer that a newer transformers writes."""
    directory = CACHE / "models" / f"{size}-for-0.13"
    command = [python_of(VLLM_ASCEND_0_13), "-P", tiny_model.__file__, directory, "--size", size]
    with (CACHE / "models.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # or a second lab could replace the model that the first is loading
        subprocess.run(command, check=True, timeout=600, stdout=subprocess.DEVNULL)
    return directory


def daemon_python(directory):
    if not RELEASE:
        return sys.executable
    source = releases.unpack(RELEASE, directory / "source")
    return releases.install(source, directory / "release")


def vllm_python(memcache, directory):
    python = python_of(VLLM_ASCEND_0_13)
    if ENVIRONMENT_OF_MEMCACHE[memcache] == VLLM_ASCEND_0_13:
        return python
    return _with_memcache(memcache, python, directory / "vllm")


def own_python(memcache, directory):
    """For the MetaService and the reference engine."""
    return interpreter(memcache, directory / "own")


def stalling_python(python, stall_file):
    """Runs ``python`` so that it stalls while that file exists."""
    library = _compile(HERE / "stall.c", stall_file.parent, f'-DSTALL_FILE="{stall_file}"')
    script = python.with_name("stalling-python")
    preload = f'LD_PRELOAD="$LD_PRELOAD":{shlex.quote(str(library))}'
    script.write_text(f'#!/bin/sh\n{preload} exec {shlex.quote(str(python))} "$@"\n')
    script.chmod(0o755)
    return script


def ordinary_pages(directory):
    """The library that lets MemCache 1.0.0 run without hugepages."""
    return _compile(HERE.parent / "versions" / "ordinary_pages.c", directory)


def _with_memcache(version, python, directory):
    """An interpreter that finds this MemCache before the packages of ``python``."""
    subprocess.run([python, "-m", "venv", "--without-pip", directory], check=True, timeout=60)
    other_packages = site_of(Path(python).parents[1])
    packages = site_of(directory)
    for entry in site_of(environment(ENVIRONMENT_OF_MEMCACHE[version])).glob("mem*_hybrid*"):
        (packages / entry.name).symlink_to(entry)
    (packages / "others.pth").write_text(f"import site; site.addsitedir({str(other_packages)!r})\n")
    return directory / "bin" / "python"


def _compile(source, directory, *options):
    library = directory / f"{source.stem}.so"
    subprocess.run(["cc", "-shared", "-fPIC", *options, "-o", library, source], check=True, timeout=120)
    return library
