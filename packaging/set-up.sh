#!/bin/bash
# set-up.sh VENV PYTHON PLUGIN...: installs the checkout and these plugins into VENV, and MemCache into VENV/memcache.
# An empty PYTHON lets uv find or fetch the one of .python-version. Run it in the checkout.
set -eu
venv=${1:?}
named_python=$2
plugins=("${@:3}")
version=$(<.python-version)
tools=.cache/uv # an environment of the machine's python3, with uv
installer=("$tools/bin/python" -I kvtierd/base/installer.py)

fail() {
    printf '%s\n' "$@" >&2
    exit 1
}

refuse_another_directory() {
    if [[ -e $venv && ! -f $venv/pyvenv.cfg && ! -f $venv/.unfinished && -n $(ls -A "$venv") ]]; then
        fail "$venv is not a virtual environment, so it is left alone. Move it away, or name another place with VENV=."
    fi
}

refuse_another_python() {
    if [[ -n $named_python && $("$named_python" -V 2>&1) != "Python $version."* ]]; then
        fail "PYTHON=$named_python is not Python $version. Name another, or let make look for one: make setup PYTHON="
    fi
}

# Debian's python3 has neither pip nor ensurepip, unless python3-venv is installed.
make_tools_environment() {
    "${named_python:-python3}" -I -c 'import ensurepip, sys; sys.exit(sys.version_info < (3, 9))' 2>/dev/null &&
        "${named_python:-python3}" -I -m venv "$tools" && return
    if command -v uv >/dev/null; then
        uv venv --quiet --no-project --seed --python "$version" "$tools" && return
    fi
    if command -v micromamba >/dev/null; then
        micromamba create --yes --quiet --prefix "./$tools" --override-channels --channel conda-forge "python=$version" pip && return
    fi
    fail "make setup needs a python3 of 3.9 or later with its module venv, or uv, or micromamba, and found none." \
        "On Debian or Ubuntu, run as root: apt install python3-venv"
}

install_uv() {
    cmp --quiet packaging/uv.txt "$tools/uv.txt" && "$tools/bin/python" -I -c 'import pip' 2>/dev/null && return
    rm -rf "$tools"
    make_tools_environment
    local pip_install=("$tools/bin/python" -m pip install --progress-bar off --disable-pip-version-check)
    packaging/step.sh "Installing uv" "${pip_install[@]}" --only-binary :all: --require-hashes -r packaging/uv.txt ||
        fail "pip could not install uv. A mirror or a directory of wheels needs packaging/uv.txt beside requirements.lock."
    cp packaging/uv.txt "$tools/uv.txt"
}

make_venv() {
    local python
    python=${named_python:-$("${installer[@]}" python "$version" ".cache/python-$version")}
    [[ ! -e $venv ]] || echo "$venv is made again, because $problem"
    mkdir -p "$venv"
    touch "$venv/.unfinished"
    rm -rf "${venv:?}"/{.ready,.compiled,.packages-ready,bin,include,lib,lib64,memcache,memcache-python,share,pyvenv.cfg}
    packaging/step.sh "Making $venv with $python" "$tools/bin/uv" venv --no-project --allow-existing --python "$python" "$venv"
    realpath "$venv" >"$venv/.made-at"
}

install_all() {
    # Beside the installation, which leaves a processor free.
    "$venv/bin/python" -m compileall -q kvtierd "${plugins[@]/%//src}" >&2 9<&- &
    local compiler=$!
    packaging/step.sh "Installing the libraries" "${installer[@]}" install "$venv/bin/python" --require-hashes -r requirements.lock
    # This needs no mirror: the lock has the tools that build them.
    packaging/step.sh "Installing kvtierd and its plugins" "$tools/bin/uv" pip install --python "$venv/bin/python" \
        --no-deps --no-build-isolation --editable=. "${plugins[@]/#/--editable=}"
    "$venv/bin/python" -I -m kvtierd.memcache.install --if-needed
    wait "$compiler"
    rm -f "$venv/.unfinished"
    touch "$venv/.ready"
}

ready_since() {
    stat -c %y "$venv/.ready" 2>/dev/null || true
}

# Otherwise a second make would take the first one's environment for half-made, and remove it.
# Where the file system has no such locks, the set-up goes on without.
lock_checkout() {
    local busy=75 status=0
    exec 9<.
    flock --nonblock --conflict-exit-code "$busy" 9 2>/dev/null || status=$?
    if ((status == busy)); then
        packaging/step.sh "Waiting for another set-up of this checkout" flock --verbose --timeout 3600 9
    fi
}

if [[ $OSTYPE != linux* ]]; then
    fail "kvtierd and MemCache run only on Linux. Use a Linux container or virtual machine."
fi
ready_before_lock=$(ready_since)
lock_checkout
problem=$(packaging/venv-problem.sh "$venv" "$named_python")
if [[ -z $problem && $(ready_since) != "$ready_before_lock" ]]; then
    exit 0 # the other set-up has done the work
fi
refuse_another_directory
refuse_another_python
packaging/check-compiler.sh
install_uv
[[ -z $problem ]] || make_venv
install_all
