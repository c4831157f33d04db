#!/bin/bash
# venv-problem.sh VENV [PYTHON]: prints why the virtual environment must be made, or nothing if it can stay.
# It changes nothing, and must be quick: every run of make asks. Run it in the checkout.
set -eu
venv=$1
named_python=${2:-}

# Of a virtual environment it names the base interpreter.
base_of() {
    "$1" -I -c 'import os, sys; print(os.path.realpath(sys._base_executable))' 2>/dev/null
}

if [[ -e $venv/.unfinished || ! -f $venv/pyvenv.cfg ]]; then
    echo "it is not complete"
elif [[ ! -x $venv/bin/python || ! -x $venv/memcache/bin/python ]]; then
    echo "one of its two Pythons is missing"
elif [[ ! $(cat "$venv/.made-at" 2>/dev/null) -ef $venv ]]; then
    echo "it was made in another place" # its scripts and editable installs hold absolute paths
elif [[ $("$venv/bin/python" -V) != "Python $(<.python-version)."* ]]; then
    echo "its Python is not $(<.python-version)" # also after the distribution's upgrade to another version
elif [[ -n $named_python && $(base_of "$named_python") != "$(base_of "$venv/bin/python")" ]]; then
    echo "its Python is not $named_python"
fi
