#!/bin/bash
# venv-problem.sh VENV [PYTHON]: prints why the virtual environment must be made, or nothing if it can stay.
# It changes nothing, and must be quick: every run of make asks.
set -eu
venv=$1
named_python=${2:-}

base_of() {
    "$(dirname "$0")/find-python.sh" --named "$1" 2>/dev/null
}

# Its scripts and editable installs hold absolute paths, which in a copy lead to the original.
was_moved() {
    local made_at
    made_at=$(sed -n 's|^command = .* -m venv [^/]*||p' "$venv/pyvenv.cfg")
    [[ -n $made_at && ! $made_at -ef $venv ]]
}

if [[ -e $venv/.unfinished || ! -f $venv/pyvenv.cfg || ! -e $venv/bin/pip ]]; then
    echo "it is not complete"
elif was_moved; then
    echo "it was made in another place"
elif [[ ! -x $venv/bin/python ]]; then
    echo "its Python is gone"
elif ! base=$(base_of "$venv/bin/python"); then
    echo "its Python does not fit"
elif ! "$venv/bin/python" -I -c 'import pip' 2>/dev/null; then
    echo "its Python does not find its libraries" # as after the distribution's upgrade to another version
elif [[ -n $named_python && $(base_of "$named_python") != "$base" ]]; then
    echo "its Python is not $named_python"
fi
