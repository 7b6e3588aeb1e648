// The functions of the NVIDIA driver that m2t calls.
#include <cstdio>
#include <cstring>

#include "device.h"
#include "kernels.h"

using namespace fake;

namespace {

constexpr int kInvalidValue = 1, kNoDevice = 100, kInvalidContext = 201, kNotFound = 500, kNotReady = 600, kOutOfResources = 701;
constexpr int kCapabilityMajor = 75, kCapabilityMinor = 76;

thread_local const int* context = nullptr;

// Runs a call that needs a context and a working device.
template <typename Call>
int checked(Call call) {
  if (!context) return kInvalidContext;
  if (const Fault code = fault(); code != kNone && code != kHung) return code;
  call();
  return 0;
}

template <typename T>
int answer(T* out, T value) {
  *out = value;
  return 0;
}

Stream& or_default(Stream* stream) { return stream ? *stream : pooled(0); }

}  // namespace

ENTRY int cudaRuntimeGetVersion(int* release) { return answer(release, 13000); }
ENTRY int cuDriverGetVersion(int* release) { return answer(release, 13000); }
ENTRY int cuInit(unsigned) { return visible().empty() ? kNoDevice : 0; }
ENTRY int cuGetErrorString(int code, const char** text) { return answer(text, describe(code)); }
ENTRY int cuDeviceGetCount(int* n) { return answer<int>(n, visible().size()); }
ENTRY int cuDeviceGet(int* device, int ordinal) { return answer(device, ordinal); }
ENTRY int cuDeviceGetName(char* name, int length, int) { return snprintf(name, length, "Stand-in GPU") < 0; }
ENTRY int cuCtxSetCurrent(const int* entered) { return answer(&context, entered); }

ENTRY int cuDeviceGetAttribute(int* value, int attribute, int) {
  const char* setting = getenv("FAKE_GPU_CAPABILITY");
  const int capability = setting ? atoi(setting) : 80;
  if (attribute != kCapabilityMajor && attribute != kCapabilityMinor) return kInvalidValue;
  return answer(value, attribute == kCapabilityMajor ? capability / 10 : capability % 10);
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
  return checked([&] { wait(or_default(stream), *event); });
}

ENTRY int cuEventCreate(Event** event, unsigned) {
  return checked([&] { *event = new Event; });
}

ENTRY int cuEventRecord(Event* event, Stream* stream) {
  return checked([&] {
    *event = record(or_default(stream));
    event->nanoseconds = modelled_time();
  });
}

ENTRY int cuEventSynchronize(Event* event) {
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
  *function = find_kernel(*module, name);
  if (!*function) *function = find_sum_kernel(name);
  return *function ? 0 : kNotFound;
}

ENTRY int cuLaunchKernel(const Kernel* kernel, unsigned grid_x, unsigned grid_y, unsigned grid_z, unsigned block_x, unsigned block_y,
                         unsigned block_z, unsigned shared_bytes, Stream* stream, void** parameters, void** extra) {
  const bool has_grid = grid_x > 0 && grid_x <= INT32_MAX && grid_y > 0 && grid_y <= UINT16_MAX && grid_z == 1;
  if (!has_grid || block_x != m2t::gpu::kThreads || block_y != 1 || block_z != 1 || shared_bytes != 0 || extra) return kInvalidValue;
  if (has_fault(*kernel, "refused")) return kOutOfResources;
  if (kernel->launch_sum) return checked([&] { kernel->launch_sum(*kernel, grid_x, parameters[0], or_default(stream)); });
  return checked([&] { launch_kernel(*kernel, grid_x, grid_y, *static_cast<const m2t::gpu::Arguments*>(parameters[0]), or_default(stream)); });
}
