#!/usr/bin/env bash
# Runs the checks that need a GPU; see check.sh --help. M2T_PYTHON names another Python than python3.
set -euo pipefail

here=$(dirname "${BASH_SOURCE[0]}")
# A folder of pack.sh has the programs in an archive.
if [[ -e $here/programs.tar.xz && ! $here/bin/unpacked -nt $here/programs.tar.xz ]]; then
    tar --use-compress-program 'xz --threads 0' -xf "$here/programs.tar.xz" -C "$here"
    touch "$here/bin/unpacked"
fi
exec "${M2T_PYTHON:-python3}" -B "$here/check.py" "$@"
