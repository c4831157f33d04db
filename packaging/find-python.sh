#!/bin/sh
# Prints an interpreter for the development environment: the host's if it is new enough, else conda-forge's.
# With the argument 3.11 it is that version exactly, which the packages' own Python needs for its byte code.
set -eu
prefix="$(cd "$(dirname "$0")/.." && pwd)/.cache/python-3.11"
fits='import sys; sys.exit(sys.version_info[:2] != (3, 11) if sys.argv[1] else sys.version_info < (3, 11))'
for python in python3 python3.11 python3.12 python3.13 "$prefix/bin/python3.11"; do
    if "$python" -I -c "$fits" "${1:-}" 2>/dev/null; then
        echo "$python"
        exit
    fi
done
if ! command -v micromamba >/dev/null; then
    echo "kvtierd needs Python 3.11 or newer, and this host has none. Name one with PYTHON=/path/to/python3, or put" \
        "micromamba on PATH, which then fetches one: https://mamba.readthedocs.io/en/latest/installation/micromamba-installation.html" >&2
    exit 1
fi
echo "micromamba installs Python 3.11 into $prefix" >&2
micromamba create --yes --quiet --prefix "$prefix" --override-channels --channel conda-forge python=3.11 >&2
echo "$prefix/bin/python3.11"
