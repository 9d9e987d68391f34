# Publishes a release for a tag such as v0.3.0. This file is linted, but has not run yet. See docs/contributing/releasing.md.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  TAG: ${{ github.ref_name }}

jobs:
  # This finds a wrong tag or an unfinished changelog before the long builds.
  check:
    runs-on: ubuntu-24.04
    steps:
    - uses: actions/checkout@v7
    - run: rustup toolchain install
    - run: hack/release/check-source.sh

  archives:
    needs: check
    strategy:
      matrix:
        include:
        - {runner: macos-15, container: ""}
        - {runner: macos-15-intel, container: ""}
        # The programs need a glibc that is at least as new as the one that they are built with. This image has 2.35.
        - {runner: ubuntu-24.04, container: "buildpack-deps:jammy"}
        - {runner: ubuntu-24.04-arm, container: "buildpack-deps:jammy"}
    runs-on: ${{ matrix.runner }}
    container: ${{ matrix.container }}
    steps:
    - uses: actions/checkout@v7
    - name: Install GNU tools
      if: runner.os == 'macOS'
      run: |
        brew install coreutils gnu-tar
        printf '%s/libexec/gnubin\n' "$(brew --prefix coreutils)" "$(brew --prefix gnu-tar)" >>"$GITHUB_PATH"
    - name: Prepare the container
      if: runner.os == 'Linux'
      shell: bash
      run: |
        git config --global --add safe.directory "$GITHUB_WORKSPACE"
        hack/setup/debian-packages.sh cmake
        curl --fail --silent --show-error https://sh.rustup.rs | sh -s -- -y --no-modify-path --default-toolchain none
        echo "$HOME/.cargo/bin" >>"$GITHUB_PATH"
    - run: rustup toolchain install
    - run: make dist
    - uses: actions/upload-artifact@v7
      with:
        name: ${{ matrix.runner }}
        path: target/dist/*.tar.gz
        if-no-files-found: error

  arm64-image:
    needs: check
    runs-on: ubuntu-24.04-arm
    steps:
    - uses: actions/checkout@v7
    - run: rustup toolchain install
    - run: hack/setup/debian-packages.sh ca-certificates cmake
    - run: make image
    - uses: actions/upload-artifact@v7
      with:
        name: arm64-image
        path: target/image/proxy-operator.tar
        if-no-files-found: error

  release:
    needs: [archives, arm64-image]
    # This job builds the image for amd64, which has its own glibc. The archives from above replace those that are built here.
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      packages: write
    steps:
    - uses: actions/checkout@v7
    - uses: actions/setup-python@v7
      with:
        python-version: "3.11"
    - uses: actions/setup-node@v6
      with:
        node-version: "20"
    - uses: actions/download-artifact@v8
      with:
        path: ${{ runner.temp }}/archives
        merge-multiple: true
    - run: rustup toolchain install
    - run: hack/setup/debian-packages.sh ca-certificates skopeo
    - name: Log in
      env:
        TOKEN: ${{ github.token }}
      run: |
        skopeo login --username "$GITHUB_ACTOR" --password-stdin ghcr.io <<<"$TOKEN"
        helm registry login --username "$GITHUB_ACTOR" --password-stdin ghcr.io <<<"$TOKEN"
    - run: >-
        make release REGISTRY="ghcr.io/${GITHUB_REPOSITORY_OWNER,,}" MORE_ARCHIVES="$RUNNER_TEMP/archives"
        REPOSITORY_URL="$GITHUB_SERVER_URL/$GITHUB_REPOSITORY"
    - run: gh release create "$TAG" --verify-tag --notes-file target/release-notes.md target/dist/*
      env:
        GH_TOKEN: ${{ github.token }}
