#!/bin/bash
# Runs the quick unit tests and the demo on the newest Python, without the extra workload. Arguments go to pytest.
set -euo pipefail
cd "$(dirname "$0")/../.."
version=3.15
venv=.cache/venv-$version
installer=(.venv/bin/python -I kvtierd/base/installer.py)

python=$("${installer[@]}" python "$version" ".cache/python-$version")
.venv/bin/uv venv --quiet --clear --no-project --python "$python" "$venv"
# orjson has no wheel for this Python and the hosts' C library.
sed -nE '/^orjson=/d; s/^([a-z].*) \\$/\1/p' requirements.lock >"$venv/requirements.txt"
"${installer[@]}" install "$venv/bin/python" -r "$venv/requirements.txt"
.venv/bin/uv pip install --quiet --python "$venv" --no-deps --no-build-isolation \
    -e . -e plugins/kvtierd-refengine -e plugins/kvtierd-vllm -e plugins/kvtierd-sglang
"$venv/bin/kvtierctl" demo --prompts 1 --length 256
"$venv/bin/pytest" -n 2 --dist worksteal -m "unit and not orjson" "$@"
