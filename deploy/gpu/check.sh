#!/usr/bin/env bash
# Runs the checks that need a GPU; see check.sh --help. M2T_PYTHON names another Python than python3.
set -euo pipefail

here=$(dirname "${BASH_SOURCE[0]}")
python=${M2T_PYTHON:-python3}
# A folder of pack.sh has the programs in an archive.
if [[ -e $here/programs.tar.xz && ! $here/bin/unpacked -nt $here/programs.tar.xz ]]; then
    if command -v xz >/dev/null; then
        xz --threads 0 -d <"$here/programs.tar.xz" | tar --no-same-owner -xC "$here"
    else
        "$python" -W ignore -m tarfile -e "$here/programs.tar.xz" "$here"
    fi
    touch "$here/bin/unpacked"
fi
exec "$python" -B "$here/check.py" "$@"
