// The device that a process uses: memory, streams, events, faults and counters.
//
// Work runs at once, except NCCL's. Vector clocks record the order that a real device would guarantee.
#pragma once

#include <atomic>
#include <cstdint>
#include <map>
#include <memory>
#include <string>
#include <vector>

#define ENTRY extern "C"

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
  std::atomic<int64_t> operations, host_reads, blocking_copies, bytes_to_device, bytes_to_host, bytes_moved, kernels;
};

// The values are CUDA's error codes.
enum Fault { kNone = 0, kEcc = 214, kHung = 600, kLaunch = 719, kLost = 999 };

// Numbers on the machine of the devices that this process sees.
const std::vector<int>& visible();
std::string uuid(int number);
void select(int number);
int selected();
// Returns a file of the machine's folder; without a folder an empty path, which cannot be opened.
std::string path(const std::string& name);
// Returns the text in the fault file of a device.
std::string injected(int number);
// Once a process has a fault, it keeps it.
Fault fault();
void fail(Fault fault);
const char* describe(int code);
Counts& counts();
// Counts an operation that launches these kernels, which read and write this many bytes of device memory.
void count(int64_t n_kernels, int64_t n_bytes);
// Returns the nanoseconds that all operations so far would take by a model. It is the same in every run.
std::atomic<int64_t>& modelled_time();

// libtorch's stream of this id; 0 is the default stream.
Stream& pooled(int64_t id);
void launch(Stream& stream, const std::string& operation, const std::vector<Access>& accesses);
Event record(const Stream& stream);
void wait(Stream& stream, const Event& event);
// Returns whether the event is over. If so, the host knows that from now on.
bool query(const Event& event);
// Returns whether the host has already waited for the event.
bool is_known_to_host(const Event& event);
void synchronize(const Event& event);
void synchronize_device();

// Whether libtorch's cache holds memory of convolutions, which the driver cannot give to NCCL.
inline std::atomic<bool> has_cached_memory;
size_t total_bytes();
size_t free_bytes();
// Returns null if the device is full. As in libtorch's allocator, the memory belongs to the stream.
void* allocate(size_t n_bytes, Stream& stream);
void record_stream(const void* memory, const Stream& stream);
void release(void* memory);
// Returns the address at which kernels find device memory.
char* mapped(const void* memory);

void* allocate_pinned(size_t n_bytes);
void release_pinned(void* memory);
bool is_pinned(const void* memory);
// Keeps the host away from pinned memory until it knows that the stream's newest operation has finished.
void protect(const Access& access, const Stream& stream);

}  // namespace fake
