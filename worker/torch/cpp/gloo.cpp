// Gloo through libtorch's c10d: point-to-point messages in a process group.
#include "shim.h"

#include <torch/csrc/distributed/c10d/ProcessGroupGloo.hpp>

using Group = c10::intrusive_ptr<c10d::ProcessGroupGloo>;
using Work = c10::intrusive_ptr<c10d::Work>;

namespace {

// Gloo takes the tensor's memory as the host's, and has no connection from a device to itself.
void check_message(const Group& group, const at::Tensor& tensor, int peer) {
  TORCH_CHECK(tensor.is_cpu() && tensor.is_contiguous(), "a message must be contiguous and on the CPU");
  TORCH_CHECK(0 <= peer && peer < group->getSize() && peer != group->getRank(), "device ", group->getRank(), " of ", group->getSize(),
              " has no peer ", peer);
}

}  // namespace

extern "C" {

void m2t_gloo_free(Group* group) { delete group; }

char* m2t_gloo_send(Group* group, at::Tensor* tensor, int to, int tag, Work** out) {
  return m2t::guarded([&] {
    check_message(*group, *tensor, to);
    std::vector<at::Tensor> tensors{*tensor};
    *out = new Work((*group)->send(tensors, to, tag));
  });
}

char* m2t_gloo_receive(Group* group, at::Tensor* tensor, int from, int tag, Work** out) {
  return m2t::guarded([&] {
    check_message(*group, *tensor, from);
    std::vector<at::Tensor> tensors{*tensor};
    *out = new Work((*group)->recv(tensors, from, tag));
  });
}

// Waits for a message; sets `done` to false if it was aborted. A timeout of 0 means the group's.
char* m2t_work_wait(Work* work, uint64_t timeout_ms, uint8_t* done) {
  return m2t::guarded([&] { *done = (*work)->wait(std::chrono::milliseconds(timeout_ms)); });
}

// Ends the current or next wait for this message at once. Any thread may call it.
char* m2t_work_abort(Work* work) {
  return m2t::guarded([&] { (*work)->abort(); });
}

void m2t_work_free(Work* work) { delete work; }

}  // extern "C"
