# Runs all checks for each change, and builds the packages for each tag of a release.
# Once a day, it runs the proofs, and checks the dependencies against the advisories of RustSec.
# This file is checked with actionlint, but has not run on a forge.
name: ci

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  schedule:
    - cron: "17 5 * * *"

permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-latest
    # The checks need Debian's packages and root. They create network namespaces, mount file
    # systems and start a Docker daemon.
    container:
      image: rust:1.100.1-bookworm
      options: --privileged --init
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - name: Install Python
        run: apt-get update -qq && apt-get install -y -qq python3-pip python3-venv
      - name: Run all checks
        run: git config --global --add safe.directory "$PWD" && .ci/run "$PART"
        env:
          PART: ${{ github.event_name == 'schedule' && '--proofs' || '' }}

  # A new advisory appears without a commit, and must not block unrelated changes.
  advisories:
    if: github.event_name == 'schedule'
    runs-on: ubuntu-latest
    container: rust:1.100.1-bookworm
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: Check the advisories
        run: cargo install --locked cargo-deny && cargo deny check advisories

  packages:
    if: github.ref_type == 'tag'
    needs: check
    # The build runs its own binary, so each architecture needs a runner of its kind.
    strategy:
      fail-fast: false
      matrix:
        include:
          - { architecture: amd64, runner: ubuntu-latest }
          - { architecture: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    container: rust:1.100.1-bookworm
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: Build the packages
        run: rustup component add llvm-tools && cargo xtask dist
      - uses: actions/upload-artifact@v7
        with:
          name: flotilla-${{ github.ref_name }}-${{ matrix.architecture }}
          path: target/dist-files
          if-no-files-found: error
