#!/usr/bin/env bash
# Builds the stand-in's libraries in the folder $1. run.sh calls it.
set -euo pipefail

here=$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")
torch=$(readlink -m "${LIBTORCH:-$here/../../.libtorch/torch}")
headers=$1/../cuda-headers/nvidia
read -ra compiler <<<"${CXX:-c++}"

refuse() {
    echo "$1" >&2
    exit 2
}

compile() {
    local object=${1%.cpp}.o
    if [[ ! -e $object || -n $(find "$here/$1" "$here"/*.h "$here/../../worker/torch/cpp/gpu" -newer "$object") ]]; then
        "${compiler[@]}" -std=c++17 -O1 -DNDEBUG -fPIC -Wall -Wextra -Werror -isystem "$torch/include" \
            -isystem "$headers/cu13/include" -isystem "$headers/cudnn/include" -c "$here/$1" -o "$object"
    fi
}

# Running processes keep the library that they have mapped.
link_library() {
    "${compiler[@]}" -shared -fPIC -o "$1.new" -Wl,-soname,"$1" "${@:2}"
    mv "$1.new" "$1"
}

# Prints a weak definition of each function that libtorch imports and that matches $1. It ends the process with its name.
# NVIDIA's own runtime provides the names and texts of errors.
unwritten_functions() {
    echo 'void fake_unsupported(const char*);'
    nm -D --undefined-only "$torch"/lib/lib{c10_cuda,torch_cuda*,torch_nvshmem}.so | awk '{print $2}' | grep -E "$1" |
        grep -v '^cudaGetError' | sed 's/@.*//' | sort -u | sed 's/.*/__attribute__((weak)) void &(void) { fake_unsupported("&"); }/'
}

[[ -e $torch/lib/libtorch_cuda.so ]] || refuse "the stand-in GPU needs a libtorch for CUDA 13, and $torch has none; unset LIBTORCH"
[[ -e $headers ]] || refuse "the stand-in GPU needs NVIDIA's headers; install them with: cargo xtask set-up --gate"

cd "$1"
for source in "$here"/*.cpp; do compile "$(basename "$source")"; done

unwritten_functions '@libcu|@NVSHMEM|^(cusparseLt|nvshmem)' >unwritten_cuda.c
link_library libcuda.so.1 {blocks,cudnn,device,driver,kernels,libraries,memory,runtime,sums,views}.o -x c unwritten_cuda.c
ln -sf libcuda.so.1 libfake_gpu.so
ln -sf libcuda.so.1 libnvidia-ml.so.1

# These are not preloaded, so that tests can also open the real ones.
unwritten_functions '^nccl' >unwritten_nccl.c
link_library libnccl.so.2 nccl.o -x c unwritten_nccl.c
echo 'libnvrtc.so.13 { nvrtc*; };' >versions
link_library libnvrtc.so.13 nvrtc.o -Wl,--version-script=versions

# Empty libraries satisfy the loader where NVIDIA's are not installed.
for name in libcudnn.so.9 libcublas{,Lt}.so.13 libcu{sparse,fft,solver}.so.12 libcurand.so.10 libcu{file,sparseLt}.so.0 libnvshmem_host.so.3; do
    echo "$name {}; NVSHMEM {};" >versions
    link_library "$name" -nostdlib -Wl,--version-script=versions -x c /dev/null
done

# As a part of libtorch, it prefers the libraries beside it to those of LD_LIBRARY_PATH.
link_library libfake_operators.so {operators,numbers}.o -L "$torch/lib" -Wl,--disable-new-dtags,-rpath,"\$ORIGIN:$torch/lib",--no-as-needed \
    -ltorch_cuda -lc10_cuda -ltorch_cpu -lc10
touch complete
