// Streams, events and memory, through libtorch's interface for any device: it needs no CUDA headers.
#include "shim.h"

#include <ATen/ops/empty.h>
#include <c10/core/CachingDeviceAllocator.h>
#include <c10/core/Event.h>
#include <c10/core/StreamGuard.h>

namespace {

const c10::impl::DeviceGuardImplInterface& cuda() { return *c10::impl::getDeviceGuardImpl(c10::kCUDA); }

c10::Stream current_stream(int8_t gpu) { return cuda().getStream({c10::kCUDA, gpu}); }

}  // namespace

extern "C" {

char* m2t_stream_enter(int8_t gpu, uint8_t side, c10::StreamGuard** out) {
  return m2t::guarded([&] {
    // A process keeps its streams, because libtorch caches memory for each one.
    const auto take = [&] { return cuda().getStreamFromGlobalPool({c10::kCUDA, gpu}, /*isHighPriority=*/true); };
    static const std::array<c10::Stream, 2> streams{take(), take()};
    TORCH_CHECK(streams[0].device_index() == gpu, "a process computes on one GPU");
    *out = new c10::StreamGuard(streams.at(side));
  });
}

void m2t_stream_leave(c10::StreamGuard* guard) { delete guard; }

char* m2t_stream_handle(int8_t gpu, void** out) {
  return m2t::guarded([&] { *out = cuda().getStreamNativeHandle(current_stream(gpu)); });
}

char* m2t_record_stream(const at::Tensor* x) {
  return m2t::guarded([&] { cuda().recordDataPtrOnStream(x->storage().data_ptr(), current_stream(x->get_device())); });
}

char* m2t_event_record(int8_t gpu, c10::Event** out) {
  return m2t::guarded([&] {
    c10::Event event(c10::kCUDA);
    event.record(current_stream(gpu));
    *out = new c10::Event(std::move(event));
  });
}

char* m2t_event_record_timed(int8_t gpu, c10::Event** out) {
  return m2t::guarded([&] {
    c10::Event event(c10::kCUDA, c10::EventFlag::BACKEND_DEFAULT);
    event.record(current_stream(gpu));
    *out = new c10::Event(std::move(event));
  });
}

char* m2t_event_elapsed(const c10::Event* from, const c10::Event* to, double* milliseconds) {
  return m2t::guarded([&] { *milliseconds = from->elapsedTime(*to); });
}

char* m2t_event_wait(const c10::Event* event) {
  return m2t::guarded([&] { event->block(current_stream(event->device_index())); });
}

void m2t_event_free(c10::Event* event) { delete event; }

char* m2t_pinned(int64_t n_bytes, at::Tensor** out) {
  return m2t::guarded([&] { *out = new at::Tensor(at::empty({n_bytes}, at::dtype(at::kByte).pinned_memory(true))); });
}

char* m2t_empty_cache() {
  return m2t::guarded([] { c10::getDeviceAllocator(c10::kCUDA)->emptyCache(); });
}

char* m2t_storage_free(const at::Tensor* x) {
  return m2t::guarded([&] {
    TORCH_CHECK(x->is_contiguous() && x->nbytes() == x->storage().nbytes(), "only a tensor that fills its storage can be offloaded");
    x->storage().set_data_ptr_noswap({nullptr, x->device()});
  });
}

char* m2t_storage_allocate(const at::Tensor* x) {
  return m2t::guarded([&] { x->storage().set_data_ptr_noswap(x->storage().allocator()->allocate(x->nbytes())); });
}

char* m2t_failed_allocations(int8_t gpu, int64_t* out) {
  return m2t::guarded([&] {
    auto* allocator = c10::getDeviceAllocator(c10::kCUDA);
    *out = allocator->initialized() ? allocator->getDeviceStats(gpu).num_ooms : 0;
  });
}

}  // extern "C"
