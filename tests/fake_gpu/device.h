// The device that a process uses: memory, streams, events, faults and counters.
//
// Work runs at once, except NCCL's. Vector clocks record the order that a real device would guarantee.
#pragma once

#include <atomic>
#include <cstdint>
#include <map>
#include <memory>
#include <string>
#include <string_view>
#include <vector>

#define ENTRY extern "C"

// Ends the process, because it needs something that the stand-in lacks.
ENTRY [[noreturn]] void fake_unsupported(const char* what);

namespace fake {

struct Stream;

// For each stream, how many of its operations are known to have finished.
using Clock = std::map<const Stream*, uint64_t>;

struct Stream {
  std::string name;
  Clock clock{};
  // Set when the newest collective operation on this stream has finished.
  std::shared_ptr<std::atomic<bool>> done{};
  // For an event of the driver: the modelled time of its record.
  int64_t nanoseconds = 0;
};

// The state of a stream at one moment.
using Event = Stream;

struct Access {
  const void* begin;
  size_t n_bytes;
  bool writes;
};

struct Counts {
  std::atomic<int64_t> operations, host_reads, blocking_copies, bytes_to_device, bytes_to_host, bytes_moved, kernels, waits;
  std::atomic<int64_t> peak_allocated, peak_reserved;
};

// The outermost operator of libtorch that a thread is in, and what its host code has asked of the device.
struct Operator {
  // Empty outside operators.
  std::string_view name;
  // Whether cuDNN must keep to deterministic algorithms.
  bool is_deterministic = false;
  int n_launches = 0;
  bool has_copied = false;
  // Whether the host has waited since the last launch.
  bool has_waited = false;
  bool has_other_rounding = false;
};

// The values are CUDA's error codes.
enum Fault { kNone = 0, kEcc = 214, kHung = 600, kLaunch = 719, kLost = 999 };

// Sets the result of a C function, and returns its code for success.
template <typename T>
int answer(T* out, T value) {
  *out = value;
  return 0;
}

std::string setting(const char* name, const char* otherwise = "");
bool is_omitted(const std::string& call);
int capability();
// Numbers on the machine of the devices that this process sees.
const std::vector<int>& visible();
std::string uuid(int number);
void select(int number);
int selected();
// Returns a file of the machine's folder; without a folder an empty path, which cannot be opened.
std::string path(const std::string& name);
// Returns the text in the fault file of a device.
std::string injected(int number);
// Whether `no-memory-for-checks` or a similar fault hits the current operator.
bool lacks_memory_for_check(bool has_gradients);
// Appends the current operator to the file `gpuN.operators`, if that exists.
void log_operator(int64_t n_bytes);
// Once a process has a fault, it keeps it.
Fault fault();
void fail(Fault fault);
// Returns the code with which every call fails after a fault, or 0.
int sticky_error();

Operator& current_operator();
// Counts a launch of libtorch for the current operator.
void launch_empty(const char* kernel);
void count_wait();
Counts& counts();
// Counts an operation that launches these kernels, which read and write this many bytes of device memory.
void count(int64_t n_kernels, int64_t n_bytes);
// Returns the nanoseconds that all operations so far would take by a model. It is the same in every run.
std::atomic<int64_t>& modelled_time();

// libtorch's stream of this id; 0 is the default stream.
Stream& pooled(int64_t id);
// Takes a handle of the runtime or of the driver.
Stream& stream_of(void* handle);
void launch(Stream& stream, const std::string& operation, const std::vector<Access>& accesses);
Event record(const Stream& stream);
void wait(Stream& stream, const Event& event);
// Returns whether the event is over. If so, the host knows that from now on.
bool query(const Event& event);
// Returns whether the host has already waited for the event.
bool is_known_to_host(const Event& event);
void synchronize(const Event& event);
void synchronize_device();

// Whether the process only counts, and leaves large tensors untouched.
bool is_dry();
bool is_skipped(size_t n_bytes);

// The workspace of a convolution under a fault of plans. No tensor of a test has this size.
constexpr size_t kWorkspaceBytes = size_t{62} << 20;
bool is_refused_workspace(size_t n_bytes);

// Whether libtorch has returned no memory to the driver since the last convolution.
inline std::atomic<bool> has_cached_memory;
size_t total_bytes();
size_t free_bytes();
// Returns null if the device is full.
void* reserve_segment(size_t n_bytes);
void release_segment(void* memory);
bool has_idle_segment();
// Sets device memory to 0, and returns its whole pages to the system.
void clear(const void* memory, size_t n_bytes);

// libtorch's allocator has given a part of a segment to a tensor. The memory belongs to the stream.
void allocate(void* memory, size_t n_bytes, Stream& stream);
// The allocator may now give the memory to later work of its stream.
void release(void* memory);
bool has_tensor_in(const void* memory, size_t n_bytes);
bool is_device(const void* memory);
// Returns the address at which kernels find device memory.
char* mapped(const void* memory);

void* allocate_pinned(size_t n_bytes);
void release_pinned(void* memory);
bool is_pinned(const void* memory);
// Keeps the host away from pinned memory until it knows that the stream's newest operation has finished.
void protect(const Access& access, const Stream& stream);

}  // namespace fake
