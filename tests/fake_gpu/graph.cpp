#include "graph.h"

#include <cuda_runtime_api.h>

#include <algorithm>
#include <mutex>
#include <utility>

struct CUgraph_st {
  std::vector<fake::Work> work;
  std::vector<std::pair<const char*, size_t>> memory;
};

struct CUgraphExec_st : CUgraph_st {};

namespace fake {
namespace {

// Autograd's thread adds to the capture while the one that began it waits.
std::atomic<const Stream*> capturing{nullptr};
CUgraph_st* captured = nullptr;
bool is_broken = false;
unsigned long long n_captures = 0;
thread_local const CUgraph_st* replayed = nullptr;

}  // namespace

bool is_capturing(const Stream& stream) { return capturing == &stream; }

void run_or_capture(Stream& stream, Work work) {
  if (!is_capturing(stream)) return work(stream);
  captured->work.push_back(std::move(work));
}

int break_capture() {
  is_broken = true;
  return cudaErrorStreamCaptureUnsupported;
}

void note_allocation(const void* memory, size_t n_bytes, const Stream& stream) {
  if (is_capturing(stream)) captured->memory.emplace_back(static_cast<const char*>(memory), n_bytes);
}

bool is_of_replayed_graph(const void* memory) {
  const auto contains = [&](const auto& block) { return block.first <= memory && memory < block.first + block.second; };
  return replayed && std::any_of(replayed->memory.begin(), replayed->memory.end(), contains);
}

}  // namespace fake

using fake::stream_of;

cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode*) { return cudaSuccess; }

cudaError_t cudaStreamIsCapturing(cudaStream_t stream, cudaStreamCaptureStatus* status) {
  *status = fake::is_capturing(stream_of(stream)) ? cudaStreamCaptureStatusActive : cudaStreamCaptureStatusNone;
  return cudaSuccess;
}

cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, cudaStreamCaptureStatus* status, unsigned long long* id, cudaGraph_t*,
                                     const cudaGraphNode_t**, const cudaGraphEdgeData**, size_t*) {
  if (id) *id = fake::n_captures;
  return cudaStreamIsCapturing(stream, status);
}

cudaError_t cudaStreamBeginCapture(cudaStream_t stream, cudaStreamCaptureMode mode) {
  if (mode != cudaStreamCaptureModeThreadLocal) fake_unsupported("a capture that other threads can break");
  fake::captured = new CUgraph_st;
  fake::is_broken = fake::injected(fake::selected()) == "broken-capture";
  ++fake::n_captures;
  fake::capturing = &stream_of(stream);
  return cudaSuccess;
}

cudaError_t cudaStreamEndCapture(cudaStream_t, cudaGraph_t* graph) {
  fake::capturing = nullptr;
  *graph = fake::is_broken ? nullptr : fake::captured;
  return fake::is_broken ? cudaErrorStreamCaptureInvalidated : cudaSuccess;
}

cudaError_t cudaGraphGetNodes(cudaGraph_t graph, cudaGraphNode_t*, size_t* n_nodes) {
  *n_nodes = graph->work.size();
  return cudaSuccess;
}

cudaError_t cudaGraphInstantiateWithFlags(cudaGraphExec_t* executable, cudaGraph_t graph, unsigned long long) {
  *executable = new CUgraphExec_st{*graph};
  return cudaSuccess;
}

cudaError_t cudaGraphLaunch(cudaGraphExec_t graph, cudaStream_t stream) {
  if (const int code = fake::sticky_error()) return static_cast<cudaError_t>(code);
  if (fake::injected(fake::selected()) == "stale-graph") return cudaSuccess;

  fake::replayed = graph;
  for (const fake::Work& work : graph->work) work(stream_of(stream));
  fake::replayed = nullptr;
  return cudaSuccess;
}

cudaError_t cudaGraphDestroy(cudaGraph_t graph) {
  delete graph;
  return cudaSuccess;
}

cudaError_t cudaGraphExecDestroy(cudaGraphExec_t graph) {
  delete graph;
  return cudaSuccess;
}
