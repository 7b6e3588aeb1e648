// CUDA graphs. libtorch's class for them is in libtorch_cuda.so, which the shim does not link, and its header needs those of CUDA.
// So its methods are looked up by their mangled names. The tests' stand-in checks them, and the size of the object.
#include "shim.h"

#include <memory>

#include "graph.h"

namespace m2t {

class Graph {
  using Pool = std::pair<unsigned long long, unsigned long long>;
  // cudaStreamCaptureModeThreadLocal. In the default mode, an allocation of any other thread would break the capture.
  static constexpr int kThreadLocal = 1;

  alignas(16) char object_[kGraphBytes];

  template <typename Result = void, typename... Arguments>
  Result call(const std::string& method, Arguments... arguments) {
    return cuda_function<Result(void*, Arguments...)>("_ZN2at4cuda9CUDAGraph" + method)(object_, arguments...);
  }

 public:
  Graph() { call("C1Eb", /*keep_graph=*/false); }
  Graph(const Graph&) = delete;
  ~Graph() { call("D1Ev"); }

  void begin(Graph* beside) { call("13capture_beginESt4pairIyyE21cudaStreamCaptureMode", beside ? beside->call<Pool>("4poolEv") : Pool{}, kThreadLocal); }
  void end() { call("11capture_endEv"); }
  void replay() { call("6replayEv"); }
};

}  // namespace m2t

extern "C" {

// Begins to capture the current stream. The graph shares the memory of `beside`, unless that is null.
char* m2t_graph_begin(m2t::Graph* beside, m2t::Graph** out) {
  return m2t::guarded([&] {
    auto graph = std::make_unique<m2t::Graph>();
    graph->begin(beside);
    *out = graph.release();
  });
}

char* m2t_graph_end(m2t::Graph* graph) {
  return m2t::guarded([&] { graph->end(); });
}

char* m2t_graph_replay(m2t::Graph* graph) {
  return m2t::guarded([&] { graph->replay(); });
}

void m2t_graph_free(m2t::Graph* graph) { delete graph; }

}  // extern "C"
