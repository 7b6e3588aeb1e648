// The CUDA runtime, as libtorch calls it. A launch is checked and counted, and computes nothing.
#include <cuda.h>
#include <cuda_runtime_api.h>
#include <dlfcn.h>

#include <chrono>
#include <cstring>
#include <mutex>
#include <unordered_map>
#include <utility>

#include "device.h"

struct CUevent_st {
  bool is_timed;
  bool is_recorded = false;
  fake::Event order{};
  // Operations run when they are submitted, so the host's clock is that of the device.
  std::chrono::steady_clock::time_point at{};
};

namespace {

using fake::counts;
using fake::stream_of;

constexpr size_t kDefaultSharedBytes = 48 << 10;
// A longer copy to the host holds the numbers of a tensor, and no status or size.
constexpr size_t kMostStatusBytes = 4096;

struct RegisteredKernel {
  const char* name = "";
  size_t most_shared_bytes = kDefaultSharedBytes;
};

thread_local int ordinal = 0;
thread_local cudaError_t last_error = cudaSuccess;
thread_local std::vector<cudaLaunchConfig_t> configurations;

cudaError_t failed(int code) { return last_error = static_cast<cudaError_t>(code); }

template <typename T, typename Value>
cudaError_t give(T* out, Value value) {
  *out = value;
  return cudaSuccess;
}

// Makes the primary context current, as the real runtime does, and runs a call that needs a working device.
template <typename Call>
cudaError_t checked(Call call) {
  CUcontext context;
  cuDevicePrimaryCtxRetain(&context, ordinal);
  cuCtxSetCurrent(context);

  if (const int code = fake::sticky_error()) return failed(code);
  call();
  return cudaSuccess;
}

cudaError_t check_device() {
  return checked([] {});
}

// An A100 from capability 8.0, and otherwise an RTX 2080 Ti.
cudaDeviceProp properties() {
  const bool is_ampere = fake::capability() >= 80;
  cudaDeviceProp card{};
  cuDeviceGetName(card.name, sizeof card.name, ordinal);
  card.major = fake::capability() / 10;
  card.minor = fake::capability() % 10;
  card.totalGlobalMem = fake::total_bytes();
  card.unifiedAddressing = 1;

  card.multiProcessorCount = is_ampere ? 108 : 68;
  card.maxThreadsPerMultiProcessor = is_ampere ? 2048 : 1024;
  card.maxBlocksPerMultiProcessor = is_ampere ? 32 : 16;
  card.sharedMemPerBlock = kDefaultSharedBytes;
  card.sharedMemPerBlockOptin = (is_ampere ? 163 : 64) << 10;
  card.sharedMemPerMultiprocessor = (is_ampere ? 164 : 64) << 10;
  card.regsPerBlock = card.regsPerMultiprocessor = 65536;

  card.warpSize = 32;
  card.maxThreadsPerBlock = card.maxThreadsDim[0] = card.maxThreadsDim[1] = 1024;
  card.maxThreadsDim[2] = 64;
  card.maxGridSize[0] = INT32_MAX;
  card.maxGridSize[1] = card.maxGridSize[2] = UINT16_MAX;
  return card;
}

// libtorch_cuda_linalg registers its kernels late, while other threads launch.
RegisteredKernel& kernel_at(const void* stub) {
  static std::mutex mutex;
  static auto& kernels = *new std::unordered_map<const void*, RegisteredKernel>;
  std::lock_guard lock(mutex);
  return kernels[stub];
}

cudaError_t launch(const void* stub, dim3 grid, dim3 block, size_t shared_bytes) {
  if (const cudaError_t code = check_device()) return code;

  const RegisteredKernel& kernel = kernel_at(stub);
  const size_t n_threads = size_t{block.x} * block.y * block.z;
  const bool has_grid = grid.x && grid.y && grid.z && grid.x <= INT32_MAX && grid.y <= UINT16_MAX && grid.z <= UINT16_MAX;
  const bool has_block = n_threads > 0 && n_threads <= 1024 && block.z <= 64 && shared_bytes <= kernel.most_shared_bytes;
  if (!has_grid || !has_block) return failed(cudaErrorInvalidConfiguration);

  const std::string fault = fake::injected(fake::selected());
  if (fault == "no-kernels") return failed(cudaErrorNoKernelImageForDevice);
  if (fault == "no-bfloat16" && fake::current_operator().name == "aten::convolution" && strstr(kernel.name, "BFloat16")) {
    return failed(cudaErrorNotSupported);
  }

  fake::launch_empty(kernel.name);
  return cudaSuccess;
}

void copy(void* to, const void* from, size_t n_bytes, cudaStream_t stream) {
  const bool is_read = !fake::is_device(to);
  const void* host = is_read ? to : from;
  if (!fake::is_device(host)) {
    (is_read ? counts().bytes_to_host : counts().bytes_to_device) += n_bytes;
    counts().host_reads += is_read;
    counts().blocking_copies += !is_read && !fake::is_pinned(host);
  }

  fake::Operator& current = fake::current_operator();
  if (!current.name.empty()) {
    current.has_copied = true;
    // The operator's numbers are computed after its host code, which therefore reads 0 for a status or a size.
    if (is_read && n_bytes <= kMostStatusBytes) memset(to, 0, n_bytes);
    return;
  }

  if (!fake::is_device(host)) fake_unsupported("a copy between host and device outside an operator");
  fake::launch(stream_of(stream), "a copy", {{from, n_bytes, false}, {to, n_bytes, true}});
  if (!fake::is_skipped(n_bytes)) memmove(fake::mapped(to), fake::mapped(from), n_bytes);
}

void wait_for(const fake::Event& event) {
  fake::count_wait();
  fake::synchronize(event);
}

}  // namespace

// The code that nvcc generates calls these. crt/host_runtime.h and crt/device_functions.h declare them.

ENTRY void** __cudaRegisterFatBinary(void*) { return new void*; }
ENTRY void __cudaRegisterFatBinaryEnd(void**) {}
ENTRY void __cudaUnregisterFatBinary(void** handle) { delete handle; }
ENTRY void __cudaRegisterVar() {}
ENTRY void __cudaRegisterFunction(void**, const char* stub, char*, const char* name) { kernel_at(stub).name = name; }
ENTRY cudaError_t __cudaGetKernel(const void** kernel, const void* stub) { return give(kernel, stub); }

ENTRY unsigned __cudaPushCallConfiguration(dim3 grid, dim3 block, size_t shared_bytes, cudaStream_t stream) {
  configurations.push_back({grid, block, shared_bytes, stream, nullptr, 0});
  return 0;
}

ENTRY cudaError_t __cudaPopCallConfiguration(dim3* grid, dim3* block, size_t* shared_bytes, cudaStream_t* stream) {
  const cudaLaunchConfig_t pushed = configurations.back();
  configurations.pop_back();
  *grid = pushed.gridDim;
  *block = pushed.blockDim;
  *shared_bytes = pushed.dynamicSmemBytes;
  return give(stream, pushed.stream);
}

ENTRY cudaError_t __cudaLaunchKernel(const void* stub, dim3 grid, dim3 block, void**, size_t shared_bytes, cudaStream_t) {
  return launch(stub, grid, block, shared_bytes);
}

// Kernels

cudaError_t cudaLaunchKernelExC(const cudaLaunchConfig_t* given, const void* stub, void**) {
  return launch(stub, given->gridDim, given->blockDim, given->dynamicSmemBytes);
}

cudaError_t cudaFuncSetAttribute(const void* stub, cudaFuncAttribute attribute, int value) {
  if (attribute != cudaFuncAttributeMaxDynamicSharedMemorySize) return cudaSuccess;
  if (static_cast<size_t>(value) > properties().sharedMemPerBlockOptin) return failed(cudaErrorInvalidValue);
  return give(&kernel_at(stub).most_shared_bytes, value);
}

cudaError_t cudaFuncGetAttributes(cudaFuncAttributes* attributes, const void*) {
  *attributes = {};
  attributes->maxThreadsPerBlock = 1024;
  attributes->numRegs = 32;
  // This libtorch has no kernels below sm_75. An older card stands for a build that has them.
  attributes->ptxVersion = attributes->binaryVersion = std::max(fake::capability(), 75);
  return cudaSuccess;
}

cudaError_t cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(int* n_blocks, const void*, int n_threads, size_t, unsigned) {
  const cudaDeviceProp card = properties();
  return give(n_blocks, std::min(card.maxBlocksPerMultiProcessor, card.maxThreadsPerMultiProcessor / n_threads));
}

// Errors

cudaError_t cudaGetLastError() { return std::exchange(last_error, cudaSuccess); }
cudaError_t cudaPeekAtLastError() { return last_error; }

// Devices

cudaError_t cudaRuntimeGetVersion(int* release) { return give(release, CUDART_VERSION); }
cudaError_t cudaDriverGetVersion(int* release) { return give(release, CUDA_VERSION); }
cudaError_t cudaGetDevice(int* current) { return give(current, ordinal); }
cudaError_t cudaGetDeviceProperties(cudaDeviceProp* card, int) { return give(card, properties()); }

cudaError_t cudaGetDeviceCount(int* n_devices) {
  *n_devices = fake::visible().size();
  return *n_devices > 0 ? cudaSuccess : failed(cudaErrorNoDevice);
}

cudaError_t cudaSetDevice(int chosen) {
  if (static_cast<size_t>(chosen) >= fake::visible().size()) return failed(cudaErrorInvalidDevice);
  ordinal = chosen;
  return check_device();
}

cudaError_t cudaDeviceGetAttribute(int* value, cudaDeviceAttr attribute, int) {
  const cudaDeviceProp card = properties();
  switch (attribute) {
    case cudaDevAttrMultiProcessorCount: return give(value, card.multiProcessorCount);
    case cudaDevAttrMaxGridDimX: return give(value, card.maxGridSize[0]);
    case cudaDevAttrMaxSharedMemoryPerBlock: return give(value, card.sharedMemPerBlock);
    case cudaDevAttrMaxSharedMemoryPerBlockOptin: return give(value, card.sharedMemPerBlockOptin);
    case cudaDevAttrMaxSharedMemoryPerMultiprocessor: return give(value, card.sharedMemPerMultiprocessor);
    case cudaDevAttrMaxRegistersPerMultiprocessor: return give(value, card.regsPerMultiprocessor);
    case cudaDevAttrMaxBlocksPerMultiprocessor: return give(value, card.maxBlocksPerMultiProcessor);
    case cudaDevAttrMaxThreadsPerMultiProcessor: return give(value, card.maxThreadsPerMultiProcessor);
    case cudaDevAttrComputeCapabilityMajor: return give(value, card.major);
    case cudaDevAttrComputeCapabilityMinor: return give(value, card.minor);
    default: fake_unsupported(("the device attribute " + std::to_string(attribute)).c_str());
  }
}

// c10 fills a table with many functions of the driver, and calls few of them.
cudaError_t cudaGetDriverEntryPointByVersion(const char* name, void** function, unsigned, unsigned long long,
                                             cudaDriverEntryPointQueryResult* result) {
  *function = dlsym(RTLD_DEFAULT, name);
  if (!*function) *function = reinterpret_cast<void*>(+[] { fake_unsupported("a driver function of c10's table"); });
  return result ? give(result, cudaDriverEntryPointSuccess) : cudaSuccess;
}

// Memory

cudaError_t cudaMemGetInfo(size_t* free, size_t* total) {
  return checked([&] {
    *free = fake::free_bytes();
    *total = fake::total_bytes();
  });
}

cudaError_t cudaMalloc(void** memory, size_t n_bytes) {
  if (const cudaError_t code = check_device()) return code;
  *memory = fake::is_refused_workspace(n_bytes) ? nullptr : fake::reserve_segment(n_bytes);
  return *memory ? cudaSuccess : failed(cudaErrorMemoryAllocation);
}

cudaError_t cudaFree(void* memory) {
  return checked([&] {
    if (!memory) return;
    fake::synchronize_device();
    fake::release_segment(memory);
  });
}

cudaError_t cudaHostAlloc(void** memory, size_t n_bytes, unsigned) {
  return checked([&] { *memory = fake::allocate_pinned(n_bytes); });
}

cudaError_t cudaFreeHost(void* memory) {
  return checked([&] { fake::release_pinned(memory); });
}

cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* attributes, const void* memory) {
  *attributes = {};
  if (fake::is_device(memory)) attributes->type = cudaMemoryTypeDevice;
  if (fake::is_pinned(memory)) attributes->type = cudaMemoryTypeHost;
  attributes->device = ordinal;
  return cudaSuccess;
}

cudaError_t cudaMemcpyAsync(void* to, const void* from, size_t n_bytes, cudaMemcpyKind, cudaStream_t stream) {
  return checked([&] { copy(to, from, n_bytes, stream); });
}

cudaError_t cudaMemsetAsync(void*, int, size_t, cudaStream_t) {
  return checked([] { fake::launch_empty("cudaMemsetAsync"); });
}

// Streams

cudaError_t cudaDeviceGetStreamPriorityRange(int* least, int* greatest) {
  *least = 0;
  return give(greatest, -1);
}

// m2t takes streams of high priority, so those get the low numbers.
cudaError_t cudaStreamCreateWithPriority(cudaStream_t* stream, unsigned, int priority) {
  static std::atomic<int> last_high{0}, last_low{1000};
  return checked([&] { *stream = reinterpret_cast<cudaStream_t>(&fake::pooled(priority < 0 ? ++last_high : ++last_low)); });
}

cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode*) { return cudaSuccess; }
cudaError_t cudaStreamIsCapturing(cudaStream_t, cudaStreamCaptureStatus* status) { return give(status, cudaStreamCaptureStatusNone); }

cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, cudaStreamCaptureStatus* status, unsigned long long*, cudaGraph_t*,
                                     const cudaGraphNode_t**, const cudaGraphEdgeData**, size_t*) {
  return cudaStreamIsCapturing(stream, status);
}

cudaError_t cudaStreamSynchronize(cudaStream_t stream) {
  return checked([&] { wait_for(fake::record(stream_of(stream))); });
}

cudaError_t cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t event, unsigned) {
  return checked([&] { fake::wait(stream_of(stream), event->order); });
}

cudaError_t cudaDeviceSynchronize() {
  return checked([] {
    fake::count_wait();
    fake::synchronize_device();
  });
}

// Events

cudaError_t cudaEventCreateWithFlags(cudaEvent_t* event, unsigned flags) {
  *event = new CUevent_st{!(flags & cudaEventDisableTiming)};
  return check_device();
}

cudaError_t cudaEventCreate(cudaEvent_t* event) { return cudaEventCreateWithFlags(event, cudaEventDefault); }

cudaError_t cudaEventDestroy(cudaEvent_t event) {
  return checked([&] { delete event; });
}

cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t stream) {
  return checked([&] { *event = {event->is_timed, true, fake::record(stream_of(stream)), std::chrono::steady_clock::now()}; });
}

cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned) { return cudaEventRecord(event, stream); }

// The device is as slow as it may be: an event is complete only once the host has waited for it.
cudaError_t cudaEventQuery(cudaEvent_t event) {
  if (const cudaError_t code = check_device()) return code;
  return fake::is_known_to_host(event->order) ? cudaSuccess : failed(cudaErrorNotReady);
}

cudaError_t cudaEventSynchronize(cudaEvent_t event) {
  return checked([&] { wait_for(event->order); });
}

cudaError_t cudaEventElapsedTime(float* milliseconds, cudaEvent_t from, cudaEvent_t to) {
  for (const cudaEvent_t event : {from, to}) {
    if (const cudaError_t code = cudaEventQuery(event)) return code;
    if (!event->is_timed || !event->is_recorded) return failed(cudaErrorInvalidResourceHandle);
  }
  return give(milliseconds, std::chrono::duration<float, std::milli>(to->at - from->at).count());
}
