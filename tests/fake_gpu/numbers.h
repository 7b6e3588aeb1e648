// Computes the numbers of a CUDA operator with the CPU's operator, on the same memory.
#pragma once

#include <ATen/core/dispatch/Dispatcher.h>

namespace fake {

// Returns the defined tensors in arguments or results, also those in lists.
std::vector<at::Tensor> tensors_of(c10::ArrayRef<c10::IValue> values);

// Whether the operator writes its argument number `i`.
bool is_written(const c10::FunctionSchema& schema, const torch::jit::Stack& arguments, size_t i);

// Fills the results that the real operator has allocated, and the arguments that it writes.
void fill_in_numbers(const c10::OperatorHandle& op, const torch::jit::Stack& arguments, torch::jit::Stack& results);

}  // namespace fake
