// Creates Gloo's process group, with a listening socket and a rendezvous that Rust provides.
#include "shim.h"

#include <dlfcn.h>
#include <fcntl.h>
#include <sys/socket.h>
#include <unistd.h>

#include <torch/csrc/distributed/c10d/HashStore.hpp>
#include <torch/csrc/distributed/c10d/ProcessGroupGloo.hpp>

// `RawSetup` of src/collective/gloo/mesh.rs.
struct GlooSetup {
  const char* address;
  // A non-blocking socket that listens on this address.
  int listener;
  int index;
  int size;
  uint64_t timeout_ms;
  // Takes this device's entry, and puts those of all devices into the store.
  bool (*publish)(void* context, c10d::HashStore* store, const char* key, const uint8_t* value, size_t n_bytes);
  void* context;
};

namespace {

class ExchangingStore : public c10d::HashStore {
 public:
  void set(const std::string& key, const std::vector<uint8_t>& value) override {
    TORCH_CHECK(setup && setup->publish(setup->context, this, key.c_str(), value.data(), value.size()), "the rendezvous failed");
  }

  // Null once the group exists.
  const GlooSetup* setup = nullptr;
};

// While it lives, `bind` on this thread hands out a socket that already listens.
struct LentListener {
  explicit LentListener(int fd) : fd(fd) { current = this; }
  ~LentListener() { current = nullptr; }

  static thread_local LentListener* current;
  int fd;
  bool was_taken = false;
};

thread_local LentListener* LentListener::current = nullptr;

std::shared_ptr<gloo::transport::Device> device_on(const GlooSetup& setup) {
  LentListener lent(setup.listener);
  auto device = c10d::ProcessGroupGloo::createDeviceForHostname(setup.address);
  TORCH_CHECK(lent.was_taken, "Gloo did not take its port, because the program does not export bind");
  return device;
}

}  // namespace

extern "C" {

// Gloo has no setting for its port: it binds port 0, and asks the socket for the result. The program's own definition of
// bind(2) takes precedence over libc's, and exchanges that socket. All other calls pass through.
int bind(int fd, const sockaddr* address, socklen_t length) noexcept {
  LentListener* lent = LentListener::current;
  if (lent && (address->sa_family == AF_INET || address->sa_family == AF_INET6)) {
    lent->was_taken = true;
    return dup3(lent->fd, fd, O_CLOEXEC) < 0 ? -1 : 0;
  }

  static const auto next = reinterpret_cast<int (*)(int, const sockaddr*, socklen_t)>(dlsym(RTLD_NEXT, "bind"));
  return next(fd, address, length);
}

char* m2t_store_put(c10d::HashStore* store, const char* key, size_t key_bytes, const uint8_t* value, size_t value_bytes) {
  return m2t::guarded([&] { store->HashStore::set(std::string(key, key_bytes), std::vector<uint8_t>(value, value + value_bytes)); });
}

char* m2t_gloo_new(const GlooSetup* setup, c10::intrusive_ptr<c10d::ProcessGroupGloo>** out) {
  return m2t::guarded([&] {
    auto options = c10d::ProcessGroupGloo::Options::create(std::chrono::milliseconds(setup->timeout_ms));
    options->devices.push_back(device_on(*setup));
    // These threads serve c10d's collectives, which are not used. Messages need none.
    options->threads = 1;

    auto store = c10::make_intrusive<ExchangingStore>();
    store->setup = setup;
    auto group = c10::make_intrusive<c10d::ProcessGroupGloo>(store, setup->index, setup->size, options);
    store->setup = nullptr;
    *out = new c10::intrusive_ptr<c10d::ProcessGroupGloo>(std::move(group));
  });
}

}  // extern "C"
