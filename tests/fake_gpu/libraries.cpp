// The functions of cuBLAS, of cuDNN's BatchNorm and of NVML. They accept everything, need no workspace and compute nothing.
//
// Most read no argument, so they declare none. On x86-64 and ARM, the caller removes the arguments.
#include "device.h"

namespace {

using fake::answer;
using Handle = void*;

// CUBLAS_STATUS_EXECUTION_FAILED and CUDNN_STATUS_EXECUTION_FAILED.
constexpr int kCublasFailed = 13, kCudnnFailed = 5000;

int launch(const char* name, int failure) {
  if (fake::sticky_error()) return failure;
  fake::launch_empty(name);
  return 0;
}

// libtorch keeps a workspace for each handle, so they must differ.
Handle new_handle() {
  static std::atomic<uintptr_t> last;
  return reinterpret_cast<Handle>(last += 64);
}

}  // namespace

#define SUCCEEDS(name) ENTRY int name() { return 0; }
#define CREATES(name) ENTRY int name(Handle* handle) { return answer(handle, new_handle()); }
#define LAUNCHES(name, failure) ENTRY int name() { return launch(#name, failure); }
#define UNSUPPORTED(name) ENTRY void name() { fake_unsupported(#name); }

CREATES(cublasCreate_v2)
SUCCEEDS(cublasDestroy_v2)
SUCCEEDS(cublasSetStream_v2)
SUCCEEDS(cublasSetWorkspace_v2)
SUCCEEDS(cublasSetMathMode)
SUCCEEDS(cublasSetPointerMode_v2)
ENTRY int cublasGetMathMode(Handle, int* mode) { return answer(mode, 0); }
ENTRY int cublasGetPointerMode_v2(Handle, int* mode) { return answer(mode, 0); }

LAUNCHES(cublasSgemm_v2, kCublasFailed)
LAUNCHES(cublasDgemm_v2, kCublasFailed)
LAUNCHES(cublasGemmEx, kCublasFailed)
LAUNCHES(cublasSgemmEx, kCublasFailed)
LAUNCHES(cublasGemmStridedBatchedEx, kCublasFailed)
LAUNCHES(cublasSgemmStridedBatched, kCublasFailed)
LAUNCHES(cublasDgemmStridedBatched, kCublasFailed)
LAUNCHES(cublasSgemv_v2, kCublasFailed)
LAUNCHES(cublasDgemv_v2, kCublasFailed)
LAUNCHES(cublasSdot_v2, kCublasFailed)
LAUNCHES(cublasDdot_v2, kCublasFailed)
LAUNCHES(cublasDotEx, kCublasFailed)

CREATES(cublasLtMatmulDescCreate)
SUCCEEDS(cublasLtMatmulDescSetAttribute)
SUCCEEDS(cublasLtMatmulDescDestroy)
CREATES(cublasLtMatmulPreferenceCreate)
SUCCEEDS(cublasLtMatmulPreferenceSetAttribute)
SUCCEEDS(cublasLtMatmulPreferenceDestroy)
CREATES(cublasLtMatrixLayoutCreate)
SUCCEEDS(cublasLtMatrixLayoutSetAttribute)
SUCCEEDS(cublasLtMatrixLayoutDestroy)
LAUNCHES(cublasLtMatmul, kCublasFailed)
ENTRY size_t cublasLtGetVersion() { return 130100; }

ENTRY int cublasLtMatmulAlgoGetHeuristic(Handle, Handle, Handle, Handle, Handle, Handle, Handle, int, void*, int* n_found) {
  return answer(n_found, 1);
}

CREATES(cudnnCreateTensorDescriptor)
SUCCEEDS(cudnnSetTensorNdDescriptor)
SUCCEEDS(cudnnDestroyTensorDescriptor)
LAUNCHES(cudnnBatchNormalizationForwardTrainingEx, kCudnnFailed)
LAUNCHES(cudnnBatchNormalizationForwardInference, kCudnnFailed)
LAUNCHES(cudnnBatchNormalizationBackwardEx, kCudnnFailed)

ENTRY int cudnnGetBatchNormalizationForwardTrainingExWorkspaceSize(Handle, int, int, Handle, Handle, Handle, Handle, Handle, size_t* n_bytes) {
  return answer<size_t>(n_bytes, 0);
}

ENTRY int cudnnGetBatchNormalizationBackwardExWorkspaceSize(Handle, int, int, Handle, Handle, Handle, Handle, Handle, Handle, Handle,
                                                            size_t* n_bytes) {
  return answer<size_t>(n_bytes, 0);
}

ENTRY int cudnnGetBatchNormalizationTrainingExReserveSpaceSize(Handle, int, int, Handle, Handle, size_t* n_bytes) {
  return answer<size_t>(n_bytes, 0);
}

// libtorch lists the processes of a GPU in an out-of-memory error. It requires the other functions to exist.
SUCCEEDS(nvmlInit_v2)
SUCCEEDS(nvmlDeviceGetHandleByPciBusId_v2)
ENTRY int nvmlDeviceGetComputeRunningProcesses(Handle, unsigned* n_processes, void*) {
  constexpr int kNoPermission = 4;
  return fake::injected(fake::selected()) == "mig" ? kNoPermission : answer(n_processes, 0u);
}
UNSUPPORTED(nvmlDeviceGetNvLinkRemoteDeviceType)
UNSUPPORTED(nvmlDeviceGetNvLinkRemotePciInfo_v2)
UNSUPPORTED(nvmlSystemGetCudaDriverVersion_v2)
UNSUPPORTED(nvmlDeviceGetGpuFabricInfoV)
