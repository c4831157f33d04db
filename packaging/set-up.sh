#!/bin/bash
# set-up.sh VENV PYTHON PLUGIN...: installs the checkout and these plugins into VENV. An empty PYTHON lets find-python.sh choose.
# Nothing is fetched or removed before the machine is known to have all that is needed. Run it in the checkout.
set -eu
venv=${1:?}
named_python=$2
python=$venv/bin/python
plugins=("${@:3}")

refuse_another_directory() {
    if [[ -e $venv && ! -f $venv/pyvenv.cfg && ! -f $venv/.unfinished && -n $(ls -A "$venv") ]]; then
        echo "$venv is not a virtual environment, so it is left alone. Move it away, or name another place with VENV=." >&2
        exit 1
    fi
}

# Names everything that is missing, so that one round of advice is enough.
check_machine() {
    local status=0
    packaging/check-compiler.sh || status=1
    if [[ -n $named_python ]]; then
        python=$(packaging/find-python.sh --named "$named_python") || status=1
    elif [[ -n $problem ]]; then
        python=$(packaging/find-python.sh --no-fetch) || status=1
    fi
    return "$status"
}

make_venv() {
    [[ ! -e $venv ]] || echo "$venv is made again, because $problem"
    mkdir -p "$venv"
    touch "$venv/.unfinished"
    rm -rf "${venv:?}"/{.ready,.compiled,.packages-ready,bin,include,lib,lib64,share,pyvenv.cfg}
    packaging/step.sh "Making $venv with $python" "$python" -I -m venv "$venv"
}

install_uv() {
    local pip_install=("$venv/bin/python" -m pip install --progress-bar off --disable-pip-version-check)
    if ! packaging/step.sh "Installing uv" "${pip_install[@]}" --only-binary :all: --require-hashes -r packaging/uv.txt; then
        echo "pip could not install uv. A mirror or a directory of wheels needs packaging/uv.txt beside requirements.lock." >&2
        exit 1
    fi
}

# Beside the installation, which leaves a processor free.
start_compiling() {
    "$python" -m compileall -q kvtierd "${plugins[@]/%//src}" >&2 9<&- &
    compiler=$!
}

install_all() {
    packaging/step.sh "Installing the libraries" "$venv/bin/python" -I packaging/install.py --require-hashes -r requirements.lock
    # This needs no mirror: the lock has the tools that build them.
    packaging/step.sh "Installing kvtierd and its plugins" "$venv/bin/uv" pip install --python "$venv/bin/python" \
        --no-deps --no-build-isolation --editable=. "${plugins[@]/#/--editable=}"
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
    echo "kvtierd and MemCache run only on Linux. Use a Linux container or virtual machine." >&2
    exit 1
fi
ready_before_lock=$(ready_since)
lock_checkout
problem=$(packaging/venv-problem.sh "$venv" "$named_python")
if [[ -z $problem && $(ready_since) != "$ready_before_lock" ]]; then
    exit 0 # the other set-up has done the work
fi
refuse_another_directory
check_machine
[[ -n $python ]] || python=$(packaging/find-python.sh)
start_compiling
[[ -z $problem ]] || make_venv
install_uv
install_all
