// The functions of the NVIDIA driver that m2t and libtorch call.
#include <dlfcn.h>

#include <cstdio>
#include <cstring>

#include "device.h"
#include "kernels.h"

using namespace fake;

namespace {

constexpr int kInvalidValue = 1, kNoDevice = 100, kInvalidContext = 201, kNotFound = 500, kNotReady = 600, kOutOfResources = 701;
constexpr int kSystemNotReady = 802;
constexpr int kCapabilityMajor = 75, kCapabilityMinor = 76;

thread_local const int* context = nullptr;

// Runs a call that needs a context and a working device.
template <typename Call>
int checked(Call call) {
  if (!context) return kInvalidContext;
  if (const int code = sticky_error()) return code;
  call();
  return 0;
}

// Stands for each kernel that libtorch compiles at run time.
const Kernel kOfLibtorch{"", "a kernel from NVRTC", 0, nullptr};

}  // namespace

ENTRY int cuDriverGetVersion(int* release) { return answer(release, 13000); }
ENTRY int cuInit(unsigned) { return injected(0) == "no-fabric-manager" ? kSystemNotReady : visible().empty() ? kNoDevice : 0; }
ENTRY int cuDeviceGetCount(int* n) { return answer<int>(n, visible().size()); }
ENTRY int cuDeviceGet(int* device, int ordinal) { return answer(device, ordinal); }
ENTRY int cuDeviceGetName(char* name, int length, int) { return snprintf(name, length, "Stand-in GPU") < 0; }
ENTRY int cuDeviceTotalMem_v2(size_t* n_bytes, int) { return answer(n_bytes, total_bytes()); }
ENTRY int cuCtxSetCurrent(const int* entered) { return answer(&context, entered); }
ENTRY int cuCtxGetCurrent(const int** entered) { return answer(entered, context); }

// NVIDIA's runtime, which libtorch loads, has the same codes.
ENTRY int cuGetErrorString(int code, const char** text) {
  const auto describe = reinterpret_cast<const char* (*)(int)>(dlsym(RTLD_DEFAULT, "cudaGetErrorString"));
  return describe ? answer(text, describe(code)) : kInvalidValue;
}

// NVIDIA's own libraries ask for tables that no header documents.
ENTRY int cuGetExportTable(const void**, const void*) { return kNotFound; }

ENTRY int cuDevicePrimaryCtxGetState(int device, unsigned* flags, int* is_active) {
  *flags = 0;
  return answer<int>(is_active, visible().at(device) == selected());
}

ENTRY int cuDeviceGetAttribute(int* value, int attribute, int) {
  if (attribute != kCapabilityMajor && attribute != kCapabilityMinor) return kInvalidValue;
  return answer(value, attribute == kCapabilityMajor ? capability() / 10 : capability() % 10);
}

ENTRY int cuDeviceGetUuid_v2(char* bytes, int device) {
  memset(bytes, 0, 15);
  return answer<char>(bytes + 15, visible().at(device));
}

ENTRY int cuDevicePrimaryCtxRetain(const int** retained, int device) {
  fake::select(visible().at(device));
  return answer(retained, &visible().at(device));
}

ENTRY int cuMemGetInfo_v2(size_t* free, size_t* total) {
  return checked([&] {
    *free = injected(*context) == "busy" ? 0 : free_bytes();
    *total = total_bytes();
  });
}

ENTRY int cuStreamCreate(Stream** stream, unsigned) {
  return checked([&] { *stream = new Stream{"driver"}; });
}

// Clocks still name the stream.
ENTRY int cuStreamDestroy_v2(Stream*) { return 0; }

ENTRY int cuStreamWaitEvent(Stream* stream, Event* event, unsigned) {
  return checked([&] { wait(stream_of(stream), *event); });
}

ENTRY int cuEventCreate(Event** event, unsigned) {
  return checked([&] { *event = new Event; });
}

ENTRY int cuEventRecord(Event* event, Stream* stream) {
  return checked([&] {
    *event = record(stream_of(stream));
    event->nanoseconds = modelled_time();
  });
}

ENTRY int cuEventSynchronize(Event* event) {
  count_wait();
  return checked([&] { synchronize(*event); });
}

ENTRY int cuEventElapsedTime(float* milliseconds, Event* from, Event* to) {
  if (!is_known_to_host(*from) || !is_known_to_host(*to)) return kNotReady;
  return answer<float>(milliseconds, (to->nanoseconds - from->nanoseconds) / 1e6);
}

ENTRY int cuEventQuery(Event* event) {
  if (const int code = checked([] {})) return code;
  return query(*event) ? 0 : kNotReady;
}

ENTRY int cuEventDestroy_v2(Event* event) {
  delete event;
  return 0;
}

// The image of the stand-in's NVRTC is the name of the type of elements.
ENTRY int cuModuleLoadData(std::string** module, const char* image) {
  return checked([&] { *module = new std::string(image); });
}

ENTRY int cuModuleGetFunction(const Kernel** function, const std::string* module, const char* name) {
  if (!current_operator().name.empty()) return answer(function, &kOfLibtorch);

  *function = find_kernel(*module, name);
  if (!*function) *function = find_sum_kernel(name);
  if (!*function) *function = find_view_kernel(*module, name);
  return *function ? 0 : kNotFound;
}

ENTRY int cuLaunchKernel(const Kernel* kernel, unsigned grid_x, unsigned grid_y, unsigned grid_z, unsigned block_x, unsigned block_y,
                         unsigned block_z, unsigned shared_bytes, Stream* stream, void** parameters, void** extra) {
  if (kernel == &kOfLibtorch) return checked([&] { launch_empty(kernel->name.c_str()); });

  const bool has_grid = grid_x > 0 && grid_x <= INT32_MAX && grid_y > 0 && grid_y <= UINT16_MAX && grid_z == 1;
  if (!has_grid || block_x != m2t::gpu::kThreads || block_y != 1 || block_z != 1 || shared_bytes != 0 || extra) return kInvalidValue;
  if (has_fault(*kernel, "refused")) return kOutOfResources;
  const GridSize grid{static_cast<int>(grid_x), static_cast<int>(grid_y)};
  if (kernel->launch_itself) return checked([&] { kernel->launch_itself(*kernel, grid, parameters[0], stream_of(stream)); });
  return checked([&] { launch_kernel(*kernel, grid_x, grid_y, *static_cast<const m2t::gpu::Arguments*>(parameters[0]), stream_of(stream)); });
}
