// CUDA graphs. During a capture, a stream keeps its work instead of running it.
#pragma once

#include <functional>

#include "device.h"

namespace fake {

using Work = std::function<void(Stream&)>;

bool is_capturing(const Stream& stream);
// Runs the work on the stream, or else keeps it for each launch of the graph that the stream captures.
void run_or_capture(Stream& stream, Work work);
// Ends a capture as an error does: the call fails, and so does the end of the capture. Returns CUDA's code.
int break_capture();

// libtorch's allocator has given this memory to a tensor. In a capture, it belongs to the graph for good.
void note_allocation(const void* memory, size_t n_bytes, const Stream& stream);
// Whether this thread replays a graph that owns the memory. Its tensors may be long gone.
bool is_of_replayed_graph(const void* memory);

}  // namespace fake
