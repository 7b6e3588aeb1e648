#!/usr/bin/env bash
# Packs finished programs as a wheel, a Debian package and an archive. `cargo xtask release` calls it.
#
#   deploy/release/package.sh PROGRAMS TOOLS OUT
#
# PROGRAMS is the folder of the programs, TOOLS that of the tools which `cargo xtask release` installs. OUT is emptied
# first. Everything but the programs is taken from the newest commit, so equal programs give equal packages.
set -euo pipefail

clone=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../..")
programs=$(realpath "$1") tools=$(realpath "$2") out=$(realpath -m "$3")
SOURCE_DATE_EPOCH=$(git -C "$clone" log -1 --format=%ct)
export SOURCE_DATE_EPOCH LC_ALL=C PATH="$tools/bin:$PATH" PYTHONPATH="$tools"
umask 022

# The programs' own architecture, by the number in their header.
case $(od --address-radix=n --format=u2 --skip-bytes=18 --read-bytes=2 "$programs/m2t" | tr -d ' ') in
    62) architecture=x86_64 in_debian=amd64 ;;
    183) architecture=aarch64 in_debian=arm64 ;;
    *) echo "$programs/m2t is no program for x86-64 or ARM Linux; name the folder that cargo has built" >&2 && exit 2 ;;
esac
export _PYTHON_HOST_PLATFORM=linux-$architecture
target=$architecture-unknown-linux-gnu

rm -rf "$out"
source=$out/parts/source
mkdir -p "$source"
git -C "$clone" archive HEAD | tar --extract --directory "$source"
here=$source/deploy/release
version=$(sed -n 's/^version = "\(.*\)"/\1/p' "$source/Cargo.toml" | head -1)
files=$out/parts/m2t-$version
deb=$out/parts/deb
mkdir -p "$files/components"
"$here/lay-out.sh" "$programs" "$files"

# --- licences of the libraries, as their packages contain them; components: a list for each program ---
(
    cd "$source"
    cp LICENSE "$files"
    crates=$(cargo tree --package m2t --package m2t-coordinator --package m2t-trainer --package m2t-worker --edges normal --prefix none \
        --target "$target" --format '{p} {l}' | grep -vE '^$|\(/' | sed 's/ (\*)$//' | sort -u)
    while read -r name release licence; do
        printf '\n=== %s %s: %s ===\n' "$name" "$release" "$licence"
        cat "${CARGO_HOME:-$HOME/.cargo}"/registry/src/*/"$name-${release#v}"/{LICEN[CS]E,COPYING,NOTICE}* 2>/dev/null || true
    done <<<"$crates" >"$files/THIRD-PARTY-LICENSES"
    cargo cyclonedx --quiet --format json --spec-version 1.5 --target "$target" --describe binaries --no-build-deps
    for program in m2t m2t-coordinator m2t-trainer m2t-worker; do
        find . -name "${program}_bin.cdx.json" -exec sed "s|file://$source|file:///m2t|" {} + \
            >"$files/components/$program.cdx.json"
    done
)

# --- archive ---
tar --directory "$out/parts" --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$SOURCE_DATE_EPOCH" \
    --use-compress-program='gzip -9n' --create --file "$out/m2t-$version-$architecture-linux.tar.gz" "m2t-$version"

# --- wheel: auditwheel finds the oldest C library that it works with, and names it in the file's name ---
cp "$files/THIRD-PARTY-LICENSES" "$source"
(cd "$source" && M2T_PACKAGE_FILES=$files python3 -m hatchling build -t wheel -d "$out/parts")
python3 -m auditwheel repair --exclude 'libtorch*' --exclude 'libc10*' --wheel-dir "$out" "$out"/parts/*.whl

# --- Debian package: the folders that deploy/systemd uses ---
glibc=$(basename "$out"/*.whl | grep -oE 'manylinux_[0-9]+_[0-9]+' | sed -n '1s/manylinux_\(.*\)_/\1./p')
doc=$deb/usr/share/doc/m2t
mkdir -p "$deb/DEBIAN" "$deb/opt/m2t" "$deb/usr/bin" "$doc"
cp -r "$files/bin" "$files/libexec" "$deb/opt/m2t"
cp -r "$files/LICENSE" "$files/THIRD-PARTY-LICENSES" "$files/components" "$doc"
ln -s /opt/m2t/bin/m2t /opt/m2t/bin/m2t-coordinator /opt/m2t/bin/m2t-worker "$deb/usr/bin"
install -D -m 644 -t "$deb/usr/lib/systemd/system" "$source"/deploy/systemd/*.service
install -D -m 644 "$source/deploy/systemd/m2t.sysusers" "$deb/usr/lib/sysusers.d/m2t.conf"
install -D -m 644 "$source/deploy/systemd/m2t.tmpfiles" "$deb/usr/lib/tmpfiles.d/m2t.conf"
install -D -m 640 -t "$deb/etc/m2t" "$source"/deploy/systemd/*.env
"$here/with-torch-release.sh" "$here/control" | sed "s/VERSION/$version/; s/GLIBC/$glibc/; s/ARCHITECTURE/$in_debian/" >"$deb/DEBIAN/control"
printf '/etc/m2t/%s\n' coordinator.env worker.env >"$deb/DEBIAN/conffiles"
install -t "$deb/DEBIAN" "$here/postinst" "$here/prerm"
dpkg-deb --root-owner-group --build "$deb" "$out/m2t_${version}_$in_debian.deb"

rm -r "$out/parts"
(cd "$out" && sha256sum -- * >SHA256SUMS)
