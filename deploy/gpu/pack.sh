#!/usr/bin/env bash
# Builds the programs and packs them with the checks, for a machine that has only a GPU, Python and PyPI's torch 2.11.
#
#   deploy/gpu/pack.sh [FOLDER]      default: target/gpu-check
#
# Copy the folder there and run its check.sh.
set -euo pipefail

out=$(realpath -m "${1:-$(dirname "${BASH_SOURCE[0]}")/../../target/gpu-check}")
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
cargo xtask set-up
built=$(cargo build --profile dist --workspace --bins --test parity --message-format json-render-diagnostics |
    sed -n 's/.*"executable":"\([^"]*\)".*/\1/p')
mkdir -p "$out/bin" "$out/parity"
for program in m2t m2t-coordinator m2t-worker m2t-trainer parity; do
    strip -o "$out/bin/$program" "$(grep -E "/$program(-[0-9a-f]{16})?$" <<<"$built")"
done
cp worker/trainer/tests/fixtures/parity/* "$out/parity"
cp deploy/gpu/check.{sh,py} deploy/gpu/{sizing,speed_table}.py tests/baselines/pytorch_step.py "$out"
du -sh "$out"
