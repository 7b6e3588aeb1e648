#!/usr/bin/env bash
# Installs what builds programs for ARM Linux on x86-64, and runs them there. `cargo xtask arm` calls it.
#
#   tests/trials/arm/toolchain.sh INSTALLER FOLDER
#
# INSTALLER is micromamba, mamba or conda. FOLDER gets the compilers `cc` and `c++`, the emulator `run`, and Rust's
# standard library in `rust`. That library is compiled from its source, so that any installation of Rust will do.
set -euo pipefail

installer=$1 folder=$(realpath -m "$2")
triple=aarch64-conda-linux-gnu target=aarch64-unknown-linux-gnu gcc=14.3.0
rust=$(rustc --version | cut -d ' ' -f 2)
stamp="rust $rust, $(cksum <"${BASH_SOURCE[0]}")"
[ "$(cat "$folder/versions.txt" 2>/dev/null)" != "$stamp" ] || exit 0

create() {
    "$installer" create --quiet --yes --override-channels --channel conda-forge --prefix "$@" >&2
}
rm -rf "$folder"
create "$folder/tools" "gxx_impl_linux-aarch64=$gcc" sysroot_linux-aarch64=2.28 qemu-execve-aarch64=10.2.2
create "$folder/source" --no-deps "rust-src=$rust"

wrap() {
    local name=$1
    shift
    printf '#!/usr/bin/env bash\nexec %s"$@"\n' "$(printf '%q ' "$@")" >"$folder/$name"
    chmod +x "$folder/$name"
}
wrap cc "$folder/tools/bin/$triple-gcc"
wrap c++ "$folder/tools/bin/$triple-g++"
wrap ar "$folder/tools/bin/$triple-ar"

# The emulated loader looks for libraries in this folder first.
system=$folder/tools/$triple/sysroot
ln -s "$folder/tools/lib/gcc/$triple/$gcc"/{libstdc++.so.6,libgcc_s.so.1} "$system/lib64"
wrap run "$folder/tools/bin/qemu-execve-aarch64" -L "$system"

RUSTC_BOOTSTRAP=1 RUSTFLAGS=-Zforce-unstable-if-unmarked CARGO_BUILD_RUSTC_WORKSPACE_WRAPPER='' \
    CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=$folder/cc \
    cargo build --quiet --locked --release --target $target --target-dir "$folder/source/target" \
    --manifest-path "$folder/source/lib/rustlib/src/rust/library/sysroot/Cargo.toml" --features backtrace
mkdir -p "$folder/rust/lib/rustlib/$target/lib"
cp "$folder/source/target/$target/release/deps"/*.{rlib,rmeta} "$folder/rust/lib/rustlib/$target/lib"
rm -r "$folder/source"

echo "$stamp" >"$folder/versions.txt"
