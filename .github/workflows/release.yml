name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  # The build runs the code of dependencies, so it gets no permission to write.
  packages:
    runs-on: ubuntu-24.04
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
      # The runner's conda fetches the compilers for glibc 2.28.
      - name: Build the packages
        run: PATH="$PATH:$CONDA/bin" cargo xtask release
      - uses: actions/upload-artifact@v6
        with:
          name: packages
          path: target/release-files/
          if-no-files-found: error

  publish:
    needs: packages
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: packages
      - name: Attach the packages to the tag
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          sha256sum --check SHA256SUMS
          if ! gh release view "$GITHUB_REF_NAME" >/dev/null 2>&1; then
              gh release create "$GITHUB_REF_NAME" --verify-tag --notes "CHANGELOG.md lists the changes."
          fi
          gh release upload "$GITHUB_REF_NAME" ./*
