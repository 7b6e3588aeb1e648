// NCCL between the processes of one host, over shared memory. As in the real library, calls return at once, and an
// operation of a group that has lost a member never ends.
#include <fcntl.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <cstring>
#include <random>
#include <thread>

#include "device.h"

using namespace fake;

namespace {

constexpr int kSystemError = 2, kInvalidArgument = 4, kInProgress = 7;
constexpr int kMaxMembers = 16;
constexpr size_t kChunk = 1 << 20;

struct UniqueId {
  char name[128];
};

struct Shared {
  std::atomic<int> n_joined;
  std::atomic<uint64_t> n_chunks[kMaxMembers];
  // Chunks alternate between two slots, because a member can be one chunk ahead of the others.
  alignas(64) char slots[2][kMaxMembers][kChunk];
};

struct Communicator {
  UniqueId id;
  int rank, size;
  Shared* shared;
  std::atomic<bool> is_aborted{false};
  // The newest operation. It first waits for the one before it.
  std::thread worker{};
  Event last{};
};

// Combines a member's bytes into the result.
using Combine = void (*)(char* result, const char* member, size_t n_bytes);

struct Operation {
  const void* from;
  void* to;
  size_t n_bytes;
  int root;
  Combine combine;
};

template <typename T, bool kIsSum>
void combine(char* result, const char* member, size_t n_bytes) {
  T* to = reinterpret_cast<T*>(result);
  const T* from = reinterpret_cast<const T*>(member);
  // This maximum drops a NaN, as NCCL's may.
  for (size_t i = 0; i < n_bytes / sizeof(T); ++i) to[i] = kIsSum ? to[i] + from[i] : std::max(to[i], from[i]);
}

struct Type {
  size_t width;
  Combine sum, max;
};

template <typename T>
constexpr Type kType{sizeof(T), combine<T, true>, combine<T, false>};

// By ncclDataType_t.
constexpr Type kTypes[10] = {{}, kType<uint8_t>, kType<int32_t>, {}, kType<int64_t>, {}, {}, kType<float>, kType<double>};

void exchange(Communicator& group, const Operation& operation) {
  Shared& shared = *group.shared;
  for (size_t at = 0; at < operation.n_bytes && !group.is_aborted; at += kChunk) {
    const size_t n_bytes = std::min(kChunk, operation.n_bytes - at);
    const uint64_t chunk = shared.n_chunks[group.rank];
    auto& slots = shared.slots[chunk % 2];
    if (fault() == kNone) {
      memcpy(slots[group.rank], mapped(operation.from) + at, n_bytes);
      ++shared.n_chunks[group.rank];
    }
    for (int member = 0; member < group.size; ++member) {
      for (int pause = 50; shared.n_chunks[member] <= chunk; pause = std::min(2 * pause, 2000)) {
        if (group.is_aborted) return;
        usleep(pause);
      }
    }
    char* result = mapped(operation.to) + at;
    memcpy(result, slots[operation.root], n_bytes);
    for (int member = 1; operation.combine && member < group.size; ++member) operation.combine(result, slots[member], n_bytes);
  }
}

int start(Communicator* group, Stream* stream, const Operation& operation) {
  launch(*stream, "NCCL", {{operation.from, operation.n_bytes, false}, {operation.to, operation.n_bytes, true}});
  ++counts().operations;
  stream->done = std::make_shared<std::atomic<bool>>(false);
  group->last = record(*stream);
  group->worker = std::thread([group, operation, done = stream->done, before = std::move(group->worker)]() mutable {
    if (before.joinable()) before.join();
    exchange(*group, operation);
    *done = true;
  });
  return 0;
}

}  // namespace

ENTRY const char* ncclGetErrorString(int) { return "an error of the stand-in"; }
ENTRY const char* ncclGetLastError(void*) { return ""; }
ENTRY int ncclCommFinalize(Communicator*) { return 0; }
ENTRY int ncclGroupStart() { return 0; }
ENTRY int ncclGroupEnd() { return 0; }

ENTRY int ncclGetVersion(int* version) {
  *version = 22809;
  return 0;
}

ENTRY int ncclGetUniqueId(UniqueId* id) {
  std::random_device random;
  *id = {};
  snprintf(id->name, sizeof id->name, "/fake-gpu-%08x%08x", random(), random());
  return 0;
}

ENTRY int ncclCommInitRankConfig(Communicator** group, int size, UniqueId id, int rank, void*) {
  if (size > kMaxMembers) return kInvalidArgument;
  const int file = shm_open(id.name, O_RDWR | O_CREAT, 0600);
  if (file < 0 || ftruncate(file, sizeof(Shared)) != 0) return kSystemError;
  auto* shared = static_cast<Shared*>(mmap(nullptr, sizeof(Shared), PROT_READ | PROT_WRITE, MAP_SHARED, file, 0));
  close(file);
  if (++shared->n_joined == size) shm_unlink(id.name);
  *group = new Communicator{id, rank, size, shared};
  return kInProgress;
}

ENTRY int ncclCommGetAsyncError(Communicator* group, int* state) {
  *state = group->shared->n_joined == group->size ? 0 : kInProgress;
  return 0;
}

ENTRY int ncclAllReduce(const void* from, void* to, size_t n, int type, int op, Communicator* group, Stream* stream) {
  const auto [width, sum, max] = kTypes[type];
  return width ? start(group, stream, {from, to, n * width, 0, op == 0 ? sum : max}) : kInvalidArgument;
}

ENTRY int ncclBroadcast(const void* from, void* to, size_t n, int type, int root, Communicator* group, Stream* stream) {
  const size_t width = kTypes[type].width;
  return width ? start(group, stream, {from, to, n * width, root, nullptr}) : kInvalidArgument;
}

ENTRY int ncclCommAbort(Communicator* group) {
  group->is_aborted = true;
  if (group->worker.joinable()) group->worker.join();
  shm_unlink(group->id.name);
  synchronize(group->last);
  munmap(group->shared, sizeof(Shared));
  delete group;
  return 0;
}
