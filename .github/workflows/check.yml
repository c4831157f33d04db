# make check takes too long for every push. Its stages are in tests/check/stages.py.
name: Check

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    container:
      # The tests' guests are Debian 12 and run the host's interpreter. They need namespaces, and a /tmp that is no overlay.
      image: debian:12
      options: --privileged --init --shm-size 4g --volume /tmp --volume /github/home/.cache
    steps:
      - run: apt-get update && apt-get install -y --no-install-recommends ca-certificates gcc git libc6-dev make procps python3-dev python3-venv
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # the tests of compatibility run the released commits
          persist-credentials: false
      - run: git config --global --add safe.directory "$PWD"
      - run: .ci/set-up check
      - run: make check
      - uses: actions/upload-artifact@v6
        if: failure()
        with:
          name: logs
          path: |
            .cache/check
            .cache/failures
          include-hidden-files: true
