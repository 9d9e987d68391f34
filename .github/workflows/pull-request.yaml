# Checks a pull request with .ci/run and `make test-all`. This file is linted, but has not run yet.
name: pull request

on:
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

env:
  # Each run starts with an empty build folder, so incremental compilation would only cost time.
  CARGO_INCREMENTAL: "0"

jobs:
  check:
    strategy:
      fail-fast: false
      matrix:
        command: [.ci/run, make test-all]
    name: ${{ matrix.command }}
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    # The tests install Debian's packages, and create network namespaces.
    container:
      image: rust:1-bookworm
      options: --privileged --init --sysctl net.ipv6.conf.lo.disable_ipv6=0
    defaults:
      run:
        shell: bash
    steps:
    - uses: actions/checkout@v7
      with:
        persist-credentials: false
        # The test of skew builds the last release from the history.
        fetch-depth: 0
    - uses: actions/setup-go@v6
      with:
        go-version: "1.26"
        cache: false
    - uses: actions/setup-node@v6
      with:
        node-version: "20"
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
    - name: Prepare the container
      run: |
        git config --global --add safe.directory "$GITHUB_WORKSPACE"
        hack/setup/debian-packages.sh cmake python3-venv
        rustup toolchain install
    - run: ${{ matrix.command }}
    - uses: actions/upload-artifact@v7
      if: failure()
      with:
        name: test-logs-${{ strategy.job-index }}
        path: target/test-logs
