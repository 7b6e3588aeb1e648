#!/bin/sh
# Starts the trainer with a libtorch of its release, because packages of m2t contain none.
#
# M2T_TORCH names a folder of torch, or a Python environment that has it. Otherwise the first torch of the right
# release is used: of the environment around this program, the active one, conda's, LIBTORCH, or the private copy that
# `m2t set-up` makes. With the argument __torch, it only prints the folder.
set -eu

needed=TORCH_RELEASE
root=$(dirname "$(dirname "$(readlink -f "$0")")")
found=

# A private copy gets none of the user's libraries, which may belong to another torch or CUDA.
isolate() {
    LD_LIBRARY_PATH=${M2T_LIBRARY_PATH:-}
    # Some container runtimes mount the driver here, and name the folder only in LD_LIBRARY_PATH.
    if [ -e /usr/local/nvidia/lib64/libcuda.so.1 ]; then
        LD_LIBRARY_PATH=${LD_LIBRARY_PATH:+$LD_LIBRARY_PATH:}/usr/local/nvidia/lib64
    fi
    case ${LD_PRELOAD:-} in */torch/* | */torch.libs/* | */site-packages/nvidia/*) unset LD_PRELOAD ;; esac
}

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
            if [ -e "$torch/../m2t-files.txt" ]; then
                # Without the link, which another set-up may change while the trainer runs.
                torch=$(readlink -f "$torch")
                isolate
            fi
            if [ "$*" = __torch ]; then
                printf '%s\n' "$torch"
                exit
            fi
            export LD_LIBRARY_PATH="$torch/lib${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}"
            exec "$root/libexec/m2t/m2t-trainer" "$@"
            ;;
        esac
        # lib64 is often a link to lib.
        torch=$(readlink -f "$torch")
        case $found in *" in $torch)"*) ;; *) found="$found (release ${release:-unknown} is in $torch)" ;; esac
    done
}

if [ -n "${M2T_TORCH:-}" ]; then
    start_with "$M2T_TORCH" "$@"
    printf '%s\n' "m2t-trainer: torch $needed was not found in M2T_TORCH=$M2T_TORCH$found; correct the variable, or unset it and run: m2t set-up" >&2
    exit 2
fi

case ${XDG_DATA_HOME:-} in /*) data=$XDG_DATA_HOME ;; *) data=${HOME:-}/.local/share ;; esac
private=$data/m2t/libtorch-$needed-$(uname -m)/current
for candidate in "$root" "$root/libtorch" "${VIRTUAL_ENV:-}" "${CONDA_PREFIX:-}" "${LIBTORCH:-}" "$private"; do
    start_with "$candidate" "$@"
done

# The services of the Debian package have no home folder of their own.
case $root in /opt/m2t) command="m2t set-up --to $root/libtorch" ;; *) command="m2t set-up" ;; esac
printf '%s\n' "m2t-trainer: torch $needed was not found$found; install a private copy with: $command" >&2
exit 2
