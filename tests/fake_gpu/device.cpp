#include "device.h"

#include <fcntl.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <cstring>
#include <fstream>
#include <list>
#include <mutex>
#include <sstream>

namespace fake {
namespace {

struct PastAccess {
  uintptr_t begin, end;
  bool writes;
  const Stream* stream;
  uint64_t tick;
  std::string operation;
};

struct Block {
  size_t n_bytes;
  const Stream* owner = nullptr;
  std::list<PastAccess> accesses{};
};

using Blocks = std::map<uintptr_t, Block>;

struct Device {
  std::recursive_mutex mutex;
  std::atomic<int> number = 0;
  Fault fault = kNone;
  Clock host;
  std::map<int64_t, Stream> streams;
  Blocks blocks, pinned;
  size_t n_used = 0;
};

// Never destroyed, because tensors outlive static objects.
Device& device = *new Device;

std::string path_of(int number, const char* extension) { return path("gpu" + std::to_string(number) + extension); }

uintptr_t address(const void* memory) { return reinterpret_cast<uintptr_t>(memory); }

[[noreturn]] void report(const std::string& race) {
  std::ofstream(path("races"), std::ios::app) << race << std::endl;
  fprintf(stderr, "fake GPU: %s\n", race.c_str());
  _exit(70);
}

void join(Clock& clock, const Clock& other) {
  for (const auto& [stream, tick] : other) clock[stream] = std::max(clock[stream], tick);
}

bool knows(const Clock& clock, const PastAccess& access) {
  const auto found = clock.find(access.stream);
  return found != clock.end() && found->second >= access.tick;
}

void require_order(const PastAccess& past, const std::string& operation, const Stream& stream) {
  if (knows(stream.clock, past) || knows(device.host, past)) return;
  report(operation + " on stream " + stream.name + " races with " + past.operation + " on stream " + past.stream->name);
}

Blocks::value_type* find(Blocks& blocks, const void* memory) {
  auto after = blocks.upper_bound(address(memory));
  if (after == blocks.begin()) return nullptr;
  auto& entry = *--after;
  return address(memory) < entry.first + entry.second.n_bytes ? &entry : nullptr;
}

bool is_over(const Event& event) { return fault() != kHung && (!event.done || *event.done); }

}  // namespace

std::string setting(const char* name, const char* otherwise) {
  const char* value = getenv(name);
  return value ? value : otherwise;
}

bool is_omitted(const std::string& call) { return setting("FAKE_GPU_OMIT") == call; }

int capability() { return std::stoi(setting("FAKE_GPU_CAPABILITY", "80")); }

const std::vector<int>& visible() {
  static const auto& numbers = *new std::vector<int>([] {
    std::vector<int> present;
    std::istringstream names(setting("CUDA_VISIBLE_DEVICES", "0,1,2,3,4,5,6,7"));
    for (std::string name; std::getline(names, name, ',');) {
      for (int number = 0; number < std::stoi(setting("FAKE_GPU_COUNT", "2")); ++number) {
        const bool is_named = name == std::to_string(number) || name == uuid(number);
        if (is_named && injected(number) != "lost") present.push_back(number);
      }
    }
    return present;
  }());
  return numbers;
}

std::string uuid(int number) { return "GPU-00000000-0000-0000-0000-00000000000" + std::to_string(number); }

void select(int number) { device.number = number; }

int selected() { return device.number; }

std::string path(const std::string& name) {
  const std::string folder = setting("FAKE_GPU_FOLDER");
  return folder.empty() ? "" : folder + "/" + name;
}

std::string injected(int number) {
  std::string text;
  const std::string file = path_of(number, ".fault");
  // Every call of the runtime asks, and a stream is slow to construct.
  if (!file.empty() && access(file.c_str(), F_OK) == 0) std::ifstream(file) >> text;
  return text;
}

Fault fault() {
  std::lock_guard lock(device.mutex);
  if (device.fault != kNone) return device.fault;
  const std::string text = injected(device.number);
  device.fault = text == "launch" ? kLaunch : text == "ecc" ? kEcc : text == "hang" ? kHung : text == "lost" ? kLost : kNone;
  if (device.fault != kNone && device.fault != kLost) unlink(path_of(device.number, ".fault").c_str());
  return device.fault;
}

void fail(Fault fault) {
  std::lock_guard lock(device.mutex);
  device.fault = fault;
}

int sticky_error() {
  const Fault code = fault();
  return code == kHung ? kNone : code;
}

Operator& current_operator() {
  thread_local Operator current;
  return current;
}

void launch_empty(const char* kernel) {
  Operator& current = current_operator();
  if (current.name.empty()) report(std::string("nothing computes ") + kernel + "; add its operator to kComposites");
  ++current.n_launches;
  current.has_waited = false;
}

void log_operator(int64_t n_bytes) {
  static const int file = open(path_of(device.number, ".operators").c_str(), O_WRONLY | O_APPEND | O_CLOEXEC);
  if (file < 0) return;

  const Operator& current = current_operator();
  dprintf(file, "%s %s %ld %ld\n", std::string(current.name).c_str(), current.is_deterministic ? "deterministic" : "fast", long{current.n_launches}, n_bytes);
}

void count_wait() {
  ++counts().waits;
  current_operator().has_waited = true;
}

Counts& counts() {
  // Mapped, because trainers exit without running destructors.
  static Counts* counts = [] {
    const int file = open(path_of(device.number, ".counts").c_str(), O_RDWR | O_CREAT | O_CLOEXEC, 0644);
    if (file < 0 || ftruncate(file, sizeof(Counts)) != 0) return new Counts{};
    return static_cast<Counts*>(mmap(nullptr, sizeof(Counts), PROT_READ | PROT_WRITE, MAP_SHARED, file, 0));
  }();
  return *counts;
}

void count(int64_t n_kernels, int64_t n_bytes) {
  ++counts().operations;
  counts().kernels += n_kernels;
  counts().bytes_moved += n_bytes;
  modelled_time() += 5000 * n_kernels + n_bytes / 1000;
}

std::atomic<int64_t>& modelled_time() {
  static std::atomic<int64_t> nanoseconds;
  return nanoseconds;
}

Stream& pooled(int64_t id) {
  std::lock_guard lock(device.mutex);
  return device.streams.try_emplace(id, Stream{id == 0 ? "default" : "pool" + std::to_string(id)}).first->second;
}

// The handles 0, 1 and 2 name default streams.
Stream& stream_of(void* handle) { return address(handle) > 2 ? *static_cast<Stream*>(handle) : pooled(0); }

void launch(Stream& stream, const std::string& operation, const std::vector<Access>& accesses) {
  std::lock_guard lock(device.mutex);
  const uint64_t tick = ++stream.clock[&stream];
  for (const Access& access : accesses) {
    if (access.n_bytes == 0) continue;
    const PastAccess now{address(access.begin), address(access.begin) + access.n_bytes, access.writes, &stream, tick, operation};
    auto* entry = find(device.blocks, access.begin);
    if (!entry || now.end > entry->first + entry->second.n_bytes) report(operation + " uses memory that is not allocated");
    entry->second.accesses.remove_if([&](const PastAccess& past) {
      const bool overlaps = past.begin < now.end && now.begin < past.end;
      if (overlaps && (past.writes || now.writes)) require_order(past, operation, stream);
      const bool covers = now.begin <= past.begin && past.end <= now.end;
      return (covers && now.writes) || knows(device.host, past);
    });
    entry->second.accesses.push_back(now);
  }
}

Event record(const Stream& stream) {
  std::lock_guard lock(device.mutex);
  return stream.done && is_omitted("NCCL's end") ? Event{stream.name, {}, stream.done} : stream;
}

void wait(Stream& stream, const Event& event) {
  while (event.done && !*event.done) usleep(100);
  std::lock_guard lock(device.mutex);
  if (!is_omitted(stream.name + " waits for " + event.name)) join(stream.clock, event.clock);
}

bool query(const Event& event) {
  if (!is_over(event)) return false;
  std::lock_guard lock(device.mutex);
  join(device.host, event.clock);
  for (auto& [begin, block] : device.pinned) {
    if (block.accesses.empty()) continue;
    block.accesses.remove_if([](const PastAccess& past) { return knows(device.host, past); });
    if (block.accesses.empty()) mprotect(reinterpret_cast<void*>(begin), block.n_bytes, PROT_READ | PROT_WRITE);
  }
  return true;
}

bool is_known_to_host(const Event& event) {
  std::lock_guard lock(device.mutex);
  auto joined = device.host;
  join(joined, event.clock);
  return joined == device.host;
}

void synchronize(const Event& event) {
  while (!query(event)) usleep(1000);
}

void synchronize_device() {
  std::unique_lock lock(device.mutex);
  Event all;
  for (const auto& [id, stream] : device.streams) join(all.clock, stream.clock);
  lock.unlock();
  synchronize(all);
}

void allocate(void* memory, size_t n_bytes, Stream& stream) {
  if (is_dry()) {
    clear(memory, n_bytes);
  } else if (n_bytes != kWorkspaceBytes) {
    memset(mapped(memory), 0xff, n_bytes);
  }

  std::lock_guard lock(device.mutex);
  device.n_used += n_bytes;
  counts().peak_allocated = std::max<int64_t>(counts().peak_allocated, device.n_used);
  device.blocks.emplace(address(memory), Block{n_bytes, &stream});
  // Earlier work of the stream may still use the same memory.
  launch(stream, "an allocation", {{memory, n_bytes, true}});
}

void release(void* memory) {
  std::lock_guard lock(device.mutex);
  const Block block = std::move(device.blocks.extract(address(memory)).mapped());
  device.n_used -= block.n_bytes;

  // A device that has failed runs nothing more.
  if (device.fault != kNone) return;
  for (const PastAccess& past : block.accesses) require_order(past, "a free", *block.owner);
}

bool has_tensor_in(const void* memory, size_t n_bytes) {
  std::lock_guard lock(device.mutex);
  return device.blocks.lower_bound(address(memory)) != device.blocks.lower_bound(address(memory) + n_bytes);
}

void* allocate_pinned(size_t n_bytes) {
  void* memory = mmap(nullptr, n_bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  std::lock_guard lock(device.mutex);
  device.pinned.emplace(address(memory), Block{n_bytes});
  return memory;
}

// Needs no order, because libtorch reuses pinned memory only after the copies that use it.
void release_pinned(void* memory) {
  std::lock_guard lock(device.mutex);
  if (memory) munmap(memory, device.pinned.extract(address(memory)).mapped().n_bytes);
}

bool is_pinned(const void* memory) {
  std::lock_guard lock(device.mutex);
  return find(device.pinned, memory);
}

void protect(const Access& access, const Stream& stream) {
  std::lock_guard lock(device.mutex);
  auto& [begin, block] = *find(device.pinned, access.begin);
  const PastAccess copy{begin, begin + block.n_bytes, access.writes, &stream, stream.clock.at(&stream), "a copy"};
  // Another thread may have waited for the stream since the launch. libtorch then reuses the block without a further wait.
  if (knows(device.host, copy)) return;

  block.accesses.push_back(copy);
  mprotect(reinterpret_cast<void*>(begin), block.n_bytes, access.writes ? PROT_NONE : PROT_READ);
}

}  // namespace fake

void fake_unsupported(const char* what) { fake::report(std::string("the stand-in does not support ") + what); }
