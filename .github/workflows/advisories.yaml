# Looks for security advisories about what we ship. The Python package pins nothing. This file is linted, but has not run yet.
name: advisories

on:
  schedule:
  - cron: "41 5 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  crates:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
    - uses: actions/checkout@v7
      with:
        persist-credentials: false
    - run: rustup toolchain install && cargo install --locked cargo-deny
    - run: cargo deny --locked check advisories

  npm:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
    - uses: actions/checkout@v7
      with:
        persist-credentials: false
    - run: npm audit --prefix clients/js
