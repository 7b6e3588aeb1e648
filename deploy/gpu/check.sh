#!/usr/bin/env bash
# Runs the checks that need a GPU; see check.sh --help. M2T_PYTHON names another Python than python3.
set -euo pipefail
exec "${M2T_PYTHON:-python3}" -B "$(dirname "${BASH_SOURCE[0]}")/check.py" "$@"
