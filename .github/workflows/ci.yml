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
      # Tests of networks, disks and services need root.
      - name: Run the gate
        env:
          # All pushes to a pull request run the same slow tests, so none skips a test that has failed.
          M2T_TEST_TURN: ${{ github.event.pull_request.id }}
        run: sudo -E env "PATH=$PATH" "HOME=$HOME" .ci/run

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
