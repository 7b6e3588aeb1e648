#!/usr/bin/env bash
# Runs a command on a machine with stand-in GPUs. Compiles them first if their sources are newer.
set -euo pipefail

here=$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")
built=$(readlink -m "${CARGO_TARGET_DIR:-$here/../../target}/fake-gpu")

mkdir -p "$built"
(
    flock 9
    if [[ ! -e $built/complete || -n $(find "$here" "$here/../../worker/torch/cpp/gpu" -type f -newer "$built/complete") ]]; then
        "$here/build.sh" "$built"
    fi
) 9>"$built/lock"

# libtorch's DT_RPATH takes precedence over LD_LIBRARY_PATH, so only preloading gets ahead of NVIDIA's runtime.
export LD_LIBRARY_PATH=$built${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH} LD_PRELOAD=${LD_PRELOAD:+$LD_PRELOAD:}libfake_gpu.so
export M2T_TORCH_CUDA=$built/libfake_operators.so M2T_NCCL=$built/libnccl.so.2 M2T_NVRTC=${M2T_NVRTC:-$built/libnvrtc.so.13}
# The kernels that libtorch compiles at run time are empty here, and must stay out of the user's cache.
export USE_PYTORCH_KERNEL_CACHE=0 NCCL_NVLS_ENABLE=0
exec "$@"
