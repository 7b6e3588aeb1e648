// NCCL between the processes of one host, over shared memory. As in the real library, calls return at once, and an
// operation of a group that has lost a member does not end by itself. An aborted member stops waiting and still tells
// the others that it has sent its part, so they end the same operations without an error, on old bytes.
#include <dlfcn.h>
#include <fcntl.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <csignal>
#include <cstring>
#include <fstream>
#include <iterator>
#include <random>
#include <thread>

#include "device.h"

using namespace fake;

namespace {

constexpr int kCudaError = 1, kSystemError = 2, kInvalidArgument = 4, kRemoteError = 6, kInProgress = 7;
constexpr int kMaxMembers = 32;
constexpr size_t kChunk = 1 << 20;

struct UniqueId {
  char name[128];
};

// A link that fails, as a line of the file `cuts` describes it.
struct Cut {
  enum Kind { kNowhere, kSend, kReceive } kind;
  size_t anchor_bytes;
  int64_t offset;
};

struct Shared {
  Cut cut;
  // Whether the first member has started the operation that is cut. Nobody notices the cut before that.
  std::atomic<bool> has_cut_begun;
  std::atomic<int> n_joined;
  // The process of each member until it aborts or destroys its communicator, and its machine.
  std::atomic<pid_t> processes[kMaxMembers];
  size_t machines[kMaxMembers];
  // Chunks that an aborted member has run through. Nobody waits for them any more.
  std::atomic<uint64_t> n_run_through;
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
  uint64_t n_chunks = 0;
  // Operations since the anchor of the cut; negative before it.
  int64_t n_since_anchor = -1;
  std::atomic<bool> sees_cut{false};
  // The error with which connecting fails.
  int refusal = 0;
};

// Combines a member's bytes into the result.
using Combine = void (*)(char* result, const char* member, size_t n_bytes);

struct Operation {
  const void* from;
  void* to;
  size_t n_bytes;
  int root;
  Combine combine;
  Cut::Kind cut = Cut::kNowhere;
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

// The first member's data does not leave, or the last member's does not arrive.
bool is_cut_off(const Communicator& group, const Operation& operation, Cut::Kind kind) {
  return operation.cut == kind && group.rank == (kind == Cut::kSend ? 0 : group.size - 1);
}

// Only the member at the receiving end notices.
bool notices(const Communicator& group, const Operation& operation) {
  return (operation.cut == Cut::kSend && group.rank == 1 && group.shared->has_cut_begun) ||
         is_cut_off(group, operation, Cut::kReceive);
}

void exchange(Communicator& group, const Operation& operation) {
  Shared& shared = *group.shared;
  for (size_t at = 0; at < operation.n_bytes; at += kChunk) {
    const size_t n_bytes = std::min(kChunk, operation.n_bytes - at);
    const uint64_t chunk = group.n_chunks++;
    auto& slots = shared.slots[chunk % 2];
    if (fault() == kNone && !is_cut_off(group, operation, Cut::kSend)) {
      memcpy(slots[group.rank], mapped(operation.from) + at, n_bytes);
      shared.n_chunks[group.rank] = chunk + 1;
    }
    const auto has_all = [&] {
      const auto has_sent = [&](const auto& n_chunks) { return n_chunks > chunk; };
      return std::all_of(shared.n_chunks, shared.n_chunks + group.size, has_sent);
    };
    const auto is_stuck = [&] { return is_cut_off(group, operation, Cut::kReceive) || (!has_all() && shared.n_run_through <= chunk); };
    for (int pause = 50; is_stuck() && !group.is_aborted; pause = std::min(2 * pause, 2000)) {
      if (notices(group, operation) && (operation.cut == Cut::kSend || has_all())) group.sees_cut = true;
      usleep(pause);
    }
    if (is_stuck()) {
      shared.n_run_through = std::max<uint64_t>(shared.n_run_through, chunk + 1);
      continue;
    }
    char* result = mapped(operation.to) + at;
    memcpy(result, slots[operation.root], n_bytes);
    for (int member = 1; operation.combine && member < group.size; ++member) operation.combine(result, slots[member], n_bytes);
  }
}

// Takes the first line out of the file `cuts`.
Cut next_cut() {
  std::ifstream file(path("cuts"));
  std::string kind;
  Cut cut{};
  if (!(file >> kind >> cut.anchor_bytes >> cut.offset)) return {};
  cut.kind = kind == "send" ? Cut::kSend : Cut::kReceive;
  const std::string rest(std::istreambuf_iterator<char>(file), {});
  std::ofstream(path("cuts")) << rest;
  return cut;
}

// Marks the operation if the group's cut hits it, and adds it to the file `collectives`.
void follow(Communicator& group, Operation& operation) {
  const Cut& cut = group.shared->cut;
  const bool is_anchor = cut.anchor_bytes == 0 || (operation.combine && operation.n_bytes == cut.anchor_bytes);
  if (group.n_since_anchor >= 0 || is_anchor) ++group.n_since_anchor;
  if (group.n_since_anchor == cut.offset) operation.cut = cut.kind;
  if (group.rank > 0 || group.size == 1) return;
  std::ofstream(path("collectives"), std::ios::app)
      << (operation.combine ? "all-reduce " : "broadcast ") << operation.n_bytes << (operation.cut ? " cut\n" : "\n");
  if (operation.cut) group.shared->has_cut_begun = true;
}

// NCCL lists the active ports once per process (`ncclIbInit` in transport/net_ib.cc), and keeps using one that goes down.
bool has_listed_the_port() {
  static const bool was_active = injected(selected()) != "dead-port";
  return was_active;
}

bool spans_machines(const Communicator& group) {
  const size_t* machines = group.shared->machines;
  return std::count(machines, machines + group.size, machines[group.rank]) < group.size;
}

// Without cuMem for host memory, the proxy thread outlives an abort until its local peers have closed their sockets
// (`ncclProxyService` in proxy.cc).
void wait_for_local_peers(const Communicator& group) {
  const Shared& shared = *group.shared;
  for (int member = 0; member < group.size; ++member) {
    if (shared.machines[member] != shared.machines[group.rank]) continue;
    for (pid_t process; (process = shared.processes[member]) != 0 && kill(process, 0) == 0;) usleep(10'000);
  }
}

int start(Communicator* group, Stream* stream, Operation operation) {
  const std::string fault = injected(selected());
  if (fault == "freeze" && unlink(path("gpu" + std::to_string(selected()) + ".fault").c_str()) == 0) raise(SIGSTOP);
  if ((fault == "no-rdma" || (fault == "dead-port" && has_listed_the_port())) && spans_machines(*group)) return kRemoteError;

  follow(*group, operation);
  launch(*stream, "NCCL", {{operation.from, operation.n_bytes, false}, {operation.to, operation.n_bytes, true}});
  count(1, 0);
  stream->done = std::make_shared<std::atomic<bool>>(false);
  group->last = record(*stream);
  group->worker = std::thread([group, operation, done = stream->done, before = std::move(group->worker)]() mutable {
    if (before.joinable()) before.join();
    if (!is_skipped(operation.n_bytes)) exchange(*group, operation);
    *done = true;
  });
  return 0;
}

// NCCL initialises its network plugin whenever a communicator is the only one (`ncclNet_init` in plugin/net/net_v10.cc).
// aws-ofi-nccl fails the second time, and NCCL then disables it for good (`ncclNetPluginInit` in plugin/net.cc).
// NCCL_NET_PLUGIN_REF_COUNT only keeps the library loaded, so it does not help.
std::atomic<int> n_communicators, n_plugin_initialisations;

void choose_network() {
  if (injected(selected()) == "no-mlx5" && setting("NCCL_GIN_TYPE", "-1") == "-1") raise(SIGSEGV);

  // NCCL opens its plugin by this bare name, and does without it silently (`openPluginLib` in plugin/plugin_open.cc).
  dlopen("libnccl-net.so", RTLD_NOW | RTLD_LOCAL);

  if (n_communicators++ == 0) ++n_plugin_initialisations;
  const char* name = n_plugin_initialisations == 1 ? getenv("NCCL_NET_PLUGIN") : nullptr;
  if (const char* log = getenv("NCCL_DEBUG_FILE")) {
    std::ofstream(log, std::ios::app) << "host:1:1 [0] NCCL INFO Using network " << (name ? name : "Socket") << "\n";
  }
}

}  // namespace

ENTRY const char* ncclGetErrorString(int) { return "an error of the stand-in"; }
ENTRY const char* ncclGetLastError(void*) {
  return injected(selected()) == "no-peer-access" ? "Cuda failure 217 'peer access is not supported between these two devices'" : "";
}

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
  if (rank == 0 && size > 1) shared->cut = next_cut();
  shared->processes[rank] = getpid();
  shared->machines[rank] = std::hash<std::string>{}(path(""));
  has_listed_the_port();
  choose_network();
  *group = new Communicator{id, rank, size, shared};
  if (injected(selected()) == "no-nvml") (*group)->refusal = kSystemError;
  if (injected(selected()) == "no-peer-access" && size > 1) (*group)->refusal = kCudaError;
  if (injected(selected()) == "full-cache" && has_cached_memory && has_idle_segment()) (*group)->refusal = kCudaError;
  if (!(*group)->refusal && ++shared->n_joined == size) shm_unlink(id.name);
  return kInProgress;
}

ENTRY int ncclCommGetAsyncError(Communicator* group, int* state) {
  *state = group->shared->n_joined == group->size ? 0 : kInProgress;
  if (group->sees_cut) *state = kRemoteError;
  if (group->refusal) *state = group->refusal;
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

ENTRY int ncclCommDestroy(Communicator* group) {
  group->shared->processes[group->rank] = 0;
  if (group->worker.joinable()) group->worker.join();
  shm_unlink(group->id.name);
  synchronize(group->last);
  munmap(group->shared, sizeof(Shared));
  delete group;
  --n_communicators;
  return 0;
}

ENTRY int ncclCommAbort(Communicator* group) {
  group->is_aborted = true;
  group->shared->processes[group->rank] = 0;
  if (getenv("FAKE_GPU_NO_SYS_NICE")) wait_for_local_peers(*group);
  // NCCL waits for its proxy thread, and meanwhile the peers go on.
  if (group->sees_cut) usleep(100'000);
  return ncclCommDestroy(group);
}
