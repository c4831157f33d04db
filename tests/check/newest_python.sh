#!/bin/bash
# Runs the quick unit tests on the Python of .python-version, for which MemCache has no wheels. Arguments go to pytest.
set -euo pipefail
cd "$(dirname "$0")/../.."
version=$(<.python-version)
venv=.cache/venv-$version

.venv/bin/uv venv --quiet --clear --seed --python "$version" "$venv"
sed -nE '/^mem(cache|fabric)-hybrid/d; s/^([a-z].*) \\$/\1/p' requirements.lock |
    .venv/bin/uv pip install --quiet --python "$venv" --no-deps -r -
.venv/bin/uv pip install --quiet --python "$venv" --no-deps --no-build-isolation \
    -e . -e plugins/kvtierd-refengine -e plugins/kvtierd-vllm -e plugins/kvtierd-sglang
"$venv/bin/pytest" -n 2 --dist worksteal -m "unit and not memcache_wheel" "$@"
