name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  gate:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Install the toolchain of rust-toolchain.toml
        run: rustup toolchain install
      # .ci/cache.py checks each file of an older cache against its own inputs.
      - name: Note the inputs of the cache that are no files
        id: machine
        run: echo "key=$(date +%Y-%m)-$({ c++ --version; python3 -VV; } | cksum | cut -d ' ' -f 1)" >>"$GITHUB_OUTPUT"
      - uses: actions/cache@v4
        with:
          path: ~/.cache/m2t-ci
          key: gate-${{ steps.machine.outputs.key }}-${{ hashFiles('Cargo.*', 'rust-toolchain.toml', '.cargo/config.toml', '.ci/cache.py', 'deploy/requirements/*', 'deploy/xtask/src/set_up.rs') }}
          restore-keys: gate-
      # Tests of networks, disks and services need root.
      - name: Run the gate
        env:
          M2T_CI_CACHE_GB: 9
        run: |
          mkdir -p ~/.cache/m2t-ci
          sudo -E env "PATH=$PATH" "HOME=$HOME" .ci/run

  arm:
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Install the toolchain of rust-toolchain.toml
        run: rustup toolchain install
      - name: Run the README's two commands
        run: |
          cargo xtask demo
          cargo xtask test
      - name: Check the bits of the kernels
        run: cargo xtask test torch cpu_kernels
