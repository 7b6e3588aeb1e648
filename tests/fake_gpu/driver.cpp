// The functions of the NVIDIA driver that m2t calls.
#include <cstdio>
#include <cstring>

#include "device.h"

using namespace fake;

namespace {

constexpr int kNoDevice = 100, kInvalidContext = 201, kNotReady = 600;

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
  return checked([&] { *event = record(or_default(stream)); });
}

ENTRY int cuEventQuery(Event* event) {
  if (const int code = checked([] {})) return code;
  return query(*event) ? 0 : kNotReady;
}

ENTRY int cuEventDestroy_v2(Event* event) {
  delete event;
  return 0;
}
