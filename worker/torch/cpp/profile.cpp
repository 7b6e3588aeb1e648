// Measures the time of each libtorch operation, without the operations that it calls. On a GPU it waits for the
// kernels of each operation.
#include "shim.h"

#include <ATen/record_function.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>

#include <chrono>
#include <map>
#include <mutex>
#include <string>
#include <vector>

namespace {

using Clock = std::chrono::steady_clock;

struct Spent {
  double seconds = 0;
  int64_t calls = 0;
};

std::mutex mutex;
std::map<std::string, Spent> spent;
at::CallbackHandle handle = 0;
// Negative for the CPU.
int8_t profiled_gpu = -1;

// For each running operation of this thread, the seconds spent in operations that it called.
thread_local std::vector<double> inside;

struct Began : at::ObserverContext {
  Clock::time_point at = Clock::now();
};

std::unique_ptr<at::ObserverContext> begin(const at::RecordFunction&) {
  inside.push_back(0);
  return std::make_unique<Began>();
}

void end(const at::RecordFunction& function, at::ObserverContext* context) {
  if (profiled_gpu >= 0) c10::impl::getDeviceGuardImpl(c10::kCUDA)->synchronizeDevice(profiled_gpu);
  const double seconds = std::chrono::duration<double>(Clock::now() - static_cast<Began*>(context)->at).count();
  if (inside.empty()) return;
  const double own = seconds - inside.back();
  inside.pop_back();
  if (!inside.empty()) inside.back() += seconds;
  std::lock_guard<std::mutex> lock(mutex);
  Spent& of_name = spent[function.name()];
  of_name.seconds += own;
  of_name.calls += 1;
}

}  // namespace

extern "C" {

char* m2t_profile_begin(int8_t gpu) {
  return m2t::guarded([&] {
    profiled_gpu = gpu;
    std::lock_guard<std::mutex> lock(mutex);
    spent.clear();
    handle = at::addGlobalCallback(at::RecordFunctionCallback(begin, end));
  });
}

// Calls `call` for each operation. `name` is valid during that call only.
char* m2t_profile_end(void (*call)(void*, const char* name, double seconds, int64_t calls), void* context) {
  return m2t::guarded([&] {
    at::removeCallback(handle);
    std::lock_guard<std::mutex> lock(mutex);
    for (const auto& [name, of_name] : spent) call(context, name.c_str(), of_name.seconds, of_name.calls);
  });
}

}  // extern "C"
