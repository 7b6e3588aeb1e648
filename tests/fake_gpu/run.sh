#!/usr/bin/env bash
# Runs a command on a machine with stand-in GPUs. Compiles them first if their sources are newer.
set -euo pipefail

here=$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")
torch=${LIBTORCH:-$here/../../.libtorch/torch}
built=$(readlink -m "${CARGO_TARGET_DIR:-$here/../../target}/fake-gpu")
library=$built/libcuda.so.1

mkdir -p "$built"
(
    flock 9
    if [[ ! -e $library || -n $(find "$here" "$here/../../worker/torch/cpp/gpu" -type f -newer "$library") ]]; then
        ${CXX:-c++} -std=c++17 -O1 -shared -fPIC -Wall -Wextra -Werror -isystem "$torch/include" "$here"/*.cpp \
            -o "$library.new" -L "$torch/lib" -ltorch_cpu -lc10 -Wl,-soname,libtorch_cuda.so
        mv "$library.new" "$library"
    fi
) 9>"$built/lock"
export LD_LIBRARY_PATH=$built${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}
export M2T_TORCH_CUDA=$library M2T_NCCL=$library M2T_NVRTC=${M2T_NVRTC:-$library} NCCL_NVLS_ENABLE=0
exec "$@"
