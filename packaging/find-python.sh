#!/bin/bash
# Prints the path of a Python for the development environment, or says what is missing and fails.
#
#   find-python.sh [X.Y]           one that is installed, else one that uv or micromamba fetches; with X.Y only that version
#   find-python.sh --named PYTHON  this one, if it fits
#   find-python.sh --no-fetch      like the first, but succeeds without a path where it would fetch one
#
# The versions that fit are the classifiers in pyproject.toml: those on which kvtierd runs and for which MemCache has wheels.
set -eu
root=$(CDPATH='' cd "$(dirname "$0")/.." && pwd)
mapfile -t versions < <(sed -n 's/.*"Programming Language :: Python :: \(3\.[0-9]*\)".*/\1/p' "$root/pyproject.toml")
wanted="Python ${versions[0]} to ${versions[-1]}"
if [[ ${1:-} == 3.* ]]; then
    versions=("$1")
    wanted="Python $1"
fi
fetched_version=${versions[0]}
micromamba_prefix=$root/.cache/python-$fetched_version
venv_advice=""

# Of a virtual environment it names the base interpreter, since that environment may be the one to be made again.
QUESTION='
import importlib.util, os, sys
kind = "" if sys.implementation.name == "cpython" else "-" + sys.implementation.name
has_venv = all(importlib.util.find_spec(name) for name in ("venv", "ensurepip"))
path = os.path.realpath(getattr(sys, "_base_executable", sys.executable))
print("%d.%d" % sys.version_info[:2] + sys.abiflags + kind, has_venv, path)'

# Prints the interpreter's path and ends the script if it fits. Otherwise $reason says why it does not.
take_if_it_fits() {
    local version has_venv path
    read -r version has_venv path <<<"$(timeout 60 "$1" -I -c "$QUESTION" 2>/dev/null </dev/null)"
    if [[ -z $version ]]; then
        reason="does not run as Python 3"
    elif [[ " ${versions[*]} " != *" $version "* ]]; then
        reason="is Python $version"
    elif [[ $has_venv != True ]]; then
        reason="lacks the module venv or ensurepip"
        venv_advice="$1 $reason. On Debian or Ubuntu, run as root: apt install python$version-venv"
    else
        echo "$path"
        exit 0
    fi
}

is_on_path() {
    command -v "$1" >/dev/null
}

take_an_installed_one() {
    local candidates python version
    mapfile -t candidates < <(type -aP python3 "${versions[@]/#/python}")
    for version in "${versions[@]}"; do
        candidates+=("${PYENV_ROOT:-${HOME:-}/.pyenv}"/versions/*/bin/python"$version")
    done
    for python in "${candidates[@]}" "$micromamba_prefix/bin/python3"; do
        take_if_it_fits "$python"
    done
    if is_on_path uv; then
        for python in "$(uv --color never python dir)"/*/bin/python3; do
            take_if_it_fits "$python"
        done
    fi
}

fetch_with() {
    if "$root/packaging/step.sh" "Fetching Python $fetched_version with $1" "$@" >&2; then
        take_an_installed_one
    fi
    echo "$1 could not fetch Python $fetched_version." >&2
}

fail() {
    printf '%s\n' "$@" >&2
    exit 1
}

if [[ ${1:-} == --named ]]; then
    take_if_it_fits "$2"
    [[ -z $venv_advice ]] || fail "$venv_advice"
    fail "PYTHON=$2 $reason, but kvtierd with MemCache's wheels needs $wanted." \
        "Name another, or let make look for one: make setup PYTHON="
fi

take_an_installed_one
if [[ ${1:-} == --no-fetch ]] && { is_on_path uv || is_on_path micromamba; }; then
    exit 0
fi
if is_on_path uv; then
    UV_PYTHON_INSTALL_BIN=0 fetch_with uv python install "$fetched_version" # puts nothing on the user's PATH
fi
if is_on_path micromamba; then
    rm -rf "$micromamba_prefix" # micromamba refuses what an interrupted fetch has left
    fetch_with micromamba create --yes --quiet --prefix "$micromamba_prefix" --override-channels --channel conda-forge \
        "python=$fetched_version"
fi
[[ -z $venv_advice ]] || fail "$venv_advice"
fail "kvtierd with MemCache's wheels needs $wanted, and none was found. Do one of these, then run make again:" \
    "  - Put uv or micromamba on PATH, with which make fetches one: pipx install uv, or pip install uv" \
    "  - Install the distribution's, if it has one: apt install python${versions[-1]}-venv, or dnf install python${versions[-1]}" \
    "  - Name one that is not on PATH: make setup PYTHON=/path/to/python3"
