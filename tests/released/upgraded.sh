#!/usr/bin/env bash
# Runs $M2T_SHARED/released/check.sh VERSION on a copy in which the printed recipe has taken its upgrade step.
set -euo pipefail
version=$1
copy=$(mktemp -d)
trap 'rm -rf "$copy"' EXIT

mkdir "$copy/$version" "$copy/files"
cp "$M2T_SHARED/released/check.sh" "$copy"
tar -xzf "$M2T_SHARED/released/$version/stored.tar.gz" -C "$copy/files"
sed -i -f "$(dirname "${BASH_SOURCE[0]}")/retired-keys.sed" "$copy/files/printed.toml"
(cd "$copy/files" && tar -czf "../$version/stored.tar.gz" -- *)
bash "$copy/check.sh" "$version"
