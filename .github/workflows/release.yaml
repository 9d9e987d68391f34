# Publishes a release for a tag such as v0.1.0. This file is linted, but has not run yet. See docs/releasing.md.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  archives:
    strategy:
      matrix:
        runner: [macos-15, macos-15-intel, ubuntu-22.04-arm]
    runs-on: ${{ matrix.runner }}
    steps:
    - uses: actions/checkout@v5
    - name: Install GNU tools
      if: runner.os == 'macOS'
      run: |
        brew install coreutils gnu-tar
        printf '%s/libexec/gnubin\n' "$(brew --prefix coreutils)" "$(brew --prefix gnu-tar)" >>"$GITHUB_PATH"
    - run: rustup toolchain install
    - run: make dist
    - uses: actions/upload-artifact@v4
      with:
        name: ${{ matrix.runner }}
        path: target/dist/*.tar.gz
        if-no-files-found: error

  release:
    needs: archives
    # The programs need a glibc that is at least as new as the one that they are built with.
    runs-on: ubuntu-22.04
    permissions:
      contents: write
      packages: write
    env:
      TAG: ${{ github.ref_name }}
    steps:
    - uses: actions/checkout@v5
    - uses: actions/setup-python@v6
      with:
        python-version: "3.11"
    - uses: actions/download-artifact@v5
      with:
        path: ${{ runner.temp }}/archives
        merge-multiple: true
    - run: rustup toolchain install
    - run: hack/debian-packages.sh ca-certificates skopeo tzdata
    - name: Log in
      env:
        TOKEN: ${{ github.token }}
      run: |
        skopeo login --username "$GITHUB_ACTOR" --password-stdin ghcr.io <<<"$TOKEN"
        helm registry login --username "$GITHUB_ACTOR" --password-stdin ghcr.io <<<"$TOKEN"
    - run: make release REGISTRY="ghcr.io/${GITHUB_REPOSITORY_OWNER,,}" MORE_ARCHIVES="$RUNNER_TEMP/archives"
    - run: gh release create "$TAG" --verify-tag --notes-file CHANGELOG.md target/dist/*
      env:
        GH_TOKEN: ${{ github.token }}
