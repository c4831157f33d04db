#!/bin/bash
# Fails, with advice, unless the C compiler that the emulation will use ($CC, cc or gcc) can build a library.
set -eu

fail() {
    printf '%s\n' "$@" >&2
    echo "Run as root: apt install gcc libc6-dev, or dnf install gcc glibc-devel" >&2
    [[ -z ${CC:-} ]] || echo "CC chooses this compiler: unset it, or let it name another." >&2
    exit 1
}

if [[ -n ${CC:-} ]]; then
    mapfile -t compiler < <(xargs printf '%s\n' <<<"$CC") # it may hold options and quotes
elif command -v cc >/dev/null; then
    compiler=(cc)
else
    compiler=(gcc)
fi
command -v "${compiler[0]}" >/dev/null || fail "The emulated driver needs a C compiler, and ${compiler[0]} was not found."

directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cat >"$directory/trial.c" <<'END'
#include <errno.h>
#include <pthread.h>
#include <stdio.h>
int trial(void) { return printf("%d", errno); }
END
if ! output=$("${compiler[@]}" -shared -fPIC -pthread -o "$directory/trial.so" "$directory/trial.c" 2>&1); then
    fail "The emulated driver needs a C compiler with the C library's headers, and ${compiler[*]} cannot build a library:" \
        "$(head -n 3 <<<"$output")"
fi
