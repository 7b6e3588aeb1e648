name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  gate:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Install the toolchain of rust-toolchain.toml
        run: rustup toolchain install
      # Tests of networks, disks and services need root.
      - name: Run the gate with its soak tests
        run: sudo -E env "PATH=$PATH" "HOME=$HOME" .ci/run --soak

  # The build runs the code of dependencies, so it gets no permission to write.
  packages:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check that the tag names the version
        run: |
          version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -1)
          if [ "$GITHUB_REF_NAME" != "v$version" ]; then
              echo "the tag is $GITHUB_REF_NAME, but Cargo.toml has version $version" >&2
              exit 1
          fi
      - name: Install the toolchain of rust-toolchain.toml
        run: rustup toolchain install
      # It fetches the compilers for glibc 2.28. The runners for ARM have no conda.
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - name: Build the packages
        run: cargo xtask release
      - uses: actions/upload-artifact@v6
        with:
          name: ${{ matrix.runner }}
          path: target/release-files/
          if-no-files-found: error

  publish:
    needs: [gate, packages]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v7
      - name: Attach the packages to the tag
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          mkdir files
          for folder in ubuntu-*; do
              (cd "$folder" && sha256sum --check SHA256SUMS)
              cat "$folder/SHA256SUMS" >>files/SHA256SUMS
              mv "$folder"/m2t* files
          done
          if ! gh release view "$GITHUB_REF_NAME" >/dev/null 2>&1; then
              gh release create "$GITHUB_REF_NAME" --verify-tag --notes "CHANGELOG.md lists the changes."
          fi
          gh release upload "$GITHUB_REF_NAME" files/*
