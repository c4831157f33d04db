# Keeps dist/release as an artifact of the run. It neither signs nor publishes; see packaging/README.md.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  build:
    needs: ci
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      # With micromamba on PATH, the packages carry their own Python.
      - uses: mamba-org/setup-micromamba@v3
      - run: make release
        env:
          KVTIERD_MAINTAINER: ${{ vars.KVTIERD_MAINTAINER }}
      - uses: actions/upload-artifact@v6
        with:
          name: kvtierd-release
          path: dist/release
          if-no-files-found: error
          compression-level: 0 # packages and wheels are compressed already
