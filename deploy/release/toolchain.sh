#!/usr/bin/env bash
# Installs compilers whose programs run with glibc 2.28 and the C++ library of GCC 8, as on RHEL 8.
# `cargo xtask release` calls it.
#
#   deploy/release/toolchain.sh INSTALLER FOLDER
#
# INSTALLER is micromamba, mamba or conda. FOLDER/cc and FOLDER/c++ are the compilers. The headers of torch refuse
# GCC 8 itself, so a newer compiler gets the headers and the library of GCC 8.
set -euo pipefail

installer=$1 folder=$(realpath -m "$2")
triple=$(uname -m)-conda-linux-gnu old=8.5.0
platform=linux-$(uname -m | sed s/x86_64/64/)
[ ! "$folder/cc" -nt "${BASH_SOURCE[0]}" ] || exit 0

create() {
    "$installer" create --quiet --yes --override-channels --channel conda-forge --prefix "$@" >&2
}
rm -rf "$folder"
create "$folder/compiler" "gxx_impl_$platform=11.4.0" "sysroot_$platform=2.28"
create "$folder/library" --no-deps "libstdcxx-devel_$platform=$old" "libstdcxx-ng=$old"

wrap() {
    local name=$1
    shift
    printf '#!/usr/bin/env bash\nexec %s"$@"\n' "$(printf '%q ' "$@")" >"$folder/$name.partial"
    chmod +x "$folder/$name.partial"
    mv "$folder/$name.partial" "$folder/$name"
}
headers=$folder/library/$triple/include/c++/$old
wrap c++ "$folder/compiler/bin/$triple-g++" -nostdinc++ -isystem "$headers" -isystem "$headers/$triple"
# The last file, so that it shows a complete folder.
wrap cc "$folder/compiler/bin/$triple-gcc" -L "$folder/library/lib"
