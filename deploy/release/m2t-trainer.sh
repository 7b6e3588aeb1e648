#!/bin/sh
# Starts the trainer with the torch of the user's environment, because packages of m2t do not contain torch.
#
# M2T_TORCH names a folder of torch, or a Python environment that has it. Otherwise the first torch of the right
# release is used: of the environment around this program, the active one, conda's, or LIBTORCH.
set -eu

needed=TORCH_RELEASE
root=$(dirname "$(dirname "$(readlink -f "$0")")")
found=

# start_with PLACE ARGUMENT...: returns only if the place has no such torch.
start_with() {
    place=$1
    shift
    [ -n "$place" ] || return 0
    for torch in "$place" "$place/torch" "$place"/lib/python3*/site-packages/torch \
        "$place"/lib/python3*/dist-packages/torch "$place"/lib64/python3*/site-packages/torch; do
        [ -e "$torch/lib/libtorch_cpu.so" ] || continue
        # From the Python package, or from the archive of libtorch alone.
        release=$(cat "$torch/version.py" "$torch/build-version" 2>/dev/null | grep -oEm 1 '[0-9]+\.[0-9]+\.[0-9]+' || true)
        case $release in "$needed".*)
            export LD_LIBRARY_PATH="$torch/lib${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}"
            exec "$root/libexec/m2t/m2t-trainer" "$@"
            ;;
        esac
        found="$found (release ${release:-unknown} is in $torch)"
    done
}

if [ -n "${M2T_TORCH:-}" ]; then
    start_with "$M2T_TORCH" "$@"
else
    for candidate in "$root" "$root/libtorch" "${VIRTUAL_ENV:-}" "${CONDA_PREFIX:-}" "${LIBTORCH:-}"; do
        start_with "$candidate" "$@"
    done
fi
printf '%s\n' "m2t-trainer: torch $needed was not found${M2T_TORCH:+ in M2T_TORCH=$M2T_TORCH}$found; install it with: pip install 'torch==$needed.*', or name its folder in M2T_TORCH" >&2
exit 2
