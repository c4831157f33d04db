"""Keeps the results of slow steps that are the same in every unit test. conftest.py applies it.

Each step runs for real the first time that a process needs it.
"""

import collections
import functools
import importlib.metadata
import sys

import typer.main
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa

from kvtierd.host import inventory
from kvtierd.host.software.interpreters import probe_interpreter
from kvtierd.host.view import SystemRunner

_scan_entry_points = importlib.metadata.entry_points
_generate_key = rsa.generate_private_key
_load_key = functools.cache(serialization.load_pem_private_key)
_get_command = functools.cache(typer.main.get_command)
_own_installs = {}


def cache_installation(patch):
    """Caches what only an installation changes: entry points, this interpreter's packages and kvtierctl's parser."""
    patch.setattr(importlib.metadata, "entry_points", _entry_points)
    patch.setattr(inventory, "probe_interpreter", _probe_interpreter)
    patch.setattr(typer.main, "get_command", _get_command)


def reuse_rsa_keys(patch):
    """Gives a test the RSA keys of earlier tests. No key is given twice while ``patch`` lasts."""
    counts_by_size = collections.Counter()

    def next_key(public_exponent, key_size):
        counts_by_size[key_size] += 1
        return _numbered_key(counts_by_size[key_size], public_exponent, key_size)

    patch.setattr(rsa, "generate_private_key", next_key)
    patch.setattr(serialization, "load_pem_private_key", _load_key)


@functools.cache
def _numbered_key(_number, public_exponent, key_size):
    return _generate_key(public_exponent, key_size)


def _entry_points(**selection):
    return _entry_points_on(tuple(sys.path), **selection)


@functools.cache
def _entry_points_on(_search_path, **selection):
    return _scan_entry_points(**selection)


async def _probe_interpreter(view, python, *, packages, timeout_seconds, user):
    probe = functools.partial(
        probe_interpreter, view, python, packages=packages, timeout_seconds=timeout_seconds, user=user
    )
    is_own_interpreter = python == sys.executable and user is None and type(view.runner) is SystemRunner
    if not is_own_interpreter:
        return await probe()
    key = tuple(packages)
    install = _own_installs.get(key) or await probe()
    if not install.problem:  # a timeout in one test must not reach the next
        _own_installs[key] = install
    return install
