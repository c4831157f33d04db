#!/bin/bash
# Prints the path of a Python for the development environment, or says what is missing and fails.
#
#   find-python.sh [X.Y]           one that is installed, else one that uv or micromamba fetches; with X.Y only that version
#   find-python.sh --named PYTHON  this one, if it fits
#   find-python.sh --no-fetch      like the first, but succeeds without a path where it would fetch one
#   find-python.sh --oldest        like the first, but of those installed the oldest, down to its patch release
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
print("%d.%d" % sys.version_info[:2] + sys.abiflags + kind, "%d.%d.%d" % sys.version_info[:3], has_venv, hasattr(os, "O_PATH"), path)'

# Asks an interpreter for its $release and $path. Fails if the interpreter does not fit, and $reason says why.
examine_python() {
    local version has_venv has_o_path
    read -r version release has_venv has_o_path path <<<"$(timeout 60 "$1" -I -c "$QUESTION" 2>/dev/null </dev/null)"
    if [[ -z $version ]]; then
        reason="does not run as Python 3"
    elif [[ " ${versions[*]} " != *" $version "* ]]; then
        reason="is Python $version"
    elif [[ $has_o_path != True ]]; then
        reason="was built for a very old Linux and lacks os.O_PATH" # such as conda-forge's 3.11.0 and 3.11.4
    elif [[ $has_venv != True ]]; then
        reason="lacks the module venv or ensurepip"
        venv_advice="$1 $reason. On Debian or Ubuntu, run as root: apt install python$version-venv"
    else
        return 0
    fi
    return 1
}

# Prints the interpreter's path and ends the script if the interpreter fits.
take_if_it_fits() {
    if examine_python "$1"; then
        echo "$path"
        exit 0
    fi
}

is_on_path() {
    command -v "$1" >/dev/null
}

# Prints the places where a Python may be installed, the preferred one first.
list_candidates() {
    local version
    type -aP python3 "${versions[@]/#/python}" || true
    for version in "${versions[@]}"; do
        printf '%s\n' "${PYENV_ROOT:-${HOME:-}/.pyenv}"/versions/*/bin/python"$version"
    done
    echo "$micromamba_prefix/bin/python3"
    if is_on_path uv; then
        printf '%s\n' "$(uv --color never python dir)"/*/bin/python3
    fi
}

take_an_installed_one() {
    local candidates python
    mapfile -t candidates < <(list_candidates)
    for python in "${candidates[@]}"; do
        take_if_it_fits "$python"
    done
}

take_the_oldest() {
    local candidates python fitting=()
    mapfile -t candidates < <(list_candidates)
    for python in "${candidates[@]}"; do
        if examine_python "$python"; then
            fitting+=("$release $path")
        fi
    done
    ((${#fitting[@]})) || return 0
    read -r release python <<<"$(printf '%s\n' "${fitting[@]}" | sort --version-sort)"
    take_if_it_fits "$python"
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

if [[ ${1:-} == --oldest ]]; then
    take_the_oldest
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
    "  - Put micromamba on PATH, with which make fetches one. Choose this to build packages: only then do they carry" \
    "    their own Python. See https://mamba.readthedocs.io/en/latest/installation/micromamba-installation.html" \
    "  - For the demo and the tests, uv fetches one too: pipx install uv, or pip install uv" \
    "  - Install the distribution's, if it has one: apt install python${versions[-1]}-venv, or dnf install python${versions[-1]}" \
    "  - Name one that is not on PATH: make setup PYTHON=/path/to/python3"
