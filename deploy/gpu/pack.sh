#!/usr/bin/env bash
# Builds the programs and packs them with the checks, for a machine that has only a GPU, Python and PyPI's torch 2.11.
#
#   deploy/gpu/pack.sh [FOLDER]      default: target/gpu-check
#
# Copy the folder there and run its check.sh. With M2T_BINARIES, it builds nothing, and takes the programs and the newest
# parity test from that folder of cargo, such as target/release.
set -euo pipefail

root=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../..")
out=$(realpath -m "${1:-$root/target/gpu-check}")

if [[ -n ${M2T_BINARIES:-} ]]; then
    built=$(find "$M2T_BINARIES" -maxdepth 2 -type f -executable \( -name 'parity-*' -o ! -path '*/deps/*' \) -printf '%T@ %p\n' |
        sort -n | cut -d ' ' -f 2-)
else
    cd "$root"
    cargo xtask set-up
    built=$(cargo build --profile dist --workspace --bins --test parity --message-format json-render-diagnostics |
        sed -n 's/.*"executable":"\([^"]*\)".*/\1/p')
fi

work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
mkdir -p "$work/bin" "$out"
for program in m2t m2t-coordinator m2t-worker m2t-trainer parity; do
    if ! file=$(grep -E "/$program(-[0-9a-f]{16})?$" <<<"$built" | tail -n 1); then
        echo "pack.sh: $program is not built" >&2
        exit 1
    fi
    strip -o "$work/bin/$program" "$file"
done
cp -r "$root/worker/trainer/tests/fixtures" "$work/bin"

# Neighbours in this order share much of their code, which a large dictionary finds.
tar -cC "$work" bin/{m2t,m2t-coordinator,m2t-worker,m2t-trainer,parity,fixtures} |
    xz --threads 0 --block-size 100MiB --lzma2=preset=3,dict=64MiB >"$out/programs.tar.xz"
cp "$root"/deploy/gpu/{check.sh,*.py} "$out"

n_bytes=$(cat "$out"/{programs.tar.xz,check.sh,*.py} | wc -c)
echo "$out: $((n_bytes / 1000000)) MB"
