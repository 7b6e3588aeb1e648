// Nodes of the autograd graph that call back: an end that adds gradients to buffers of the caller, and one that changes a gradient.
#include "shim.h"

#include <ATen/ops/_foreach_add.h>
#include <ATen/ops/_foreach_copy.h>
#include <ATen/ops/cat.h>
#include <torch/csrc/autograd/autograd.h>
#include <torch/csrc/autograd/function.h>

#include <algorithm>
#include <map>
#include <memory>
#include <set>
#include <utility>

namespace {

using torch::autograd::variable_list;

// Returns the elements in the order in which parameters are stored.
at::Tensor flattened(const at::Tensor& x) { return (x.dim() == 4 ? x.permute({0, 2, 3, 1}) : x).reshape({-1}); }

// Needs a few kernels for any number of gradients. libtorch fuses only additions of one type and layout, but copies of any type.
void add_fused(const variable_list& buffers, const variable_list& gradients, bool are_zero) {
  std::map<at::ScalarType, std::pair<variable_list, variable_list>> by_type;
  for (size_t i = 0; i < gradients.size(); ++i) {
    if (!gradients[i].defined()) continue;
    auto& [to, from] = by_type[gradients[i].scalar_type()];
    TORCH_CHECK(to.emplace_back(flattened(buffers[i])).is_alias_of(buffers[i]), "a buffer must be stored channels last");
    from.push_back(flattened(gradients[i]));
  }
  for (auto& [type, lists] : by_type) {
    auto& [to, from] = lists;
    if (are_zero) {
      at::_foreach_copy_(to, from);
      continue;
    }

    if (type != to[0].scalar_type()) {
      std::vector<int64_t> lengths;
      for (const auto& gradient : from) lengths.push_back(gradient.numel());
      from = at::cat(from).to(to[0].scalar_type()).split_with_sizes(lengths);
    }
    at::_foreach_add_(to, from);
  }
}

struct AccumulateGradients : torch::autograd::Node {
  variable_list buffers;
  // Where the buffers of each use of the weights end. Two uses have the same buffers, so one kernel cannot add both.
  std::vector<size_t> ends;
  std::function<void()> done;
  bool is_first_pass = true;

  // The highest sequence number makes the engine run this node as soon as its gradients are complete.
  AccumulateGradients() : Node(UINT64_MAX) {}

  variable_list apply(variable_list&& gradients) override {
    if (buffers.size() > 1) {
      size_t first = 0;
      for (const size_t end : ends) {
        const auto part = [&](const variable_list& all) { return variable_list(all.begin() + first, all.begin() + end); };
        add_fused(part(buffers), part(gradients), std::exchange(is_first_pass, false));
        first = end;
      }
    } else if (gradients[0].defined()) {
      buffers[0].add_(gradients[0]);
    }
    done();
    return {};
  }
};

struct InterceptGradients : torch::autograd::Node {
  // Returns a new tensor for the first gradient, or null.
  std::function<at::Tensor*(at::Tensor* const*)> change;

  variable_list apply(variable_list&& gradients) override {
    if (!std::all_of(gradients.begin(), gradients.end(), [](const at::Tensor& one) { return one.defined(); })) return gradients;
    std::vector<at::Tensor*> places;
    for (at::Tensor& gradient : gradients) places.push_back(&gradient);
    if (const std::unique_ptr<at::Tensor> changed{change(places.data())}) gradients[0] = *changed;
    return gradients;
  }
};

}  // namespace

extern "C" {

// Replaces each of the `n` weights by an alias. Takes ownership of `context`, even if the call fails.
char* m2t_accumulate(at::Tensor* const* weights, const at::Tensor* const* buffers, size_t n, void (*call)(void*),
                     void (*drop)(void*), void* context) {
  return m2t::guarded([&] {
    const std::shared_ptr<void> owned(context, drop);
    const auto node = std::make_shared<AccumulateGradients>();
    node->done = [call, owned] { call(owned.get()); };
    for (size_t i = 0; i < n; ++i) {
      TORCH_CHECK(weights[i]->sizes() == buffers[i]->sizes(), "a buffer must have the shape of its weight");
      node->buffers.push_back(*buffers[i]);
      *weights[i] = weights[i]->variable_data();
      torch::autograd::create_gradient_edge(*weights[i], node);
    }
    node->ends = {n};
  });
}

// Replaces each of the `n` weights that comes from m2t_accumulate and is on a GPU by another alias, whose gradient goes to the same buffer.
char* m2t_use_again(at::Tensor* const* weights, size_t n) {
  return m2t::guarded([&] {
    std::set<AccumulateGradients*> nodes;
    for (at::Tensor* weight : c10::ArrayRef(weights, n)) {
      const auto node = std::dynamic_pointer_cast<AccumulateGradients>(weight->grad_fn());
      if (!node || !weight->is_cuda()) continue;
      node->buffers.push_back(at::Tensor(node->buffers.at(weight->output_nr())));
      *weight = weight->variable_data();
      torch::autograd::create_gradient_edge(*weight, node);
      nodes.insert(node.get());
    }
    for (AccumulateGradients* node : nodes) node->ends.push_back(node->buffers.size());
  });
}

// Replaces each of the `n` tensors by an alias, whose gradients pass through `call`. Takes ownership of `context`, even if the call fails.
char* m2t_intercept(at::Tensor* const* tensors, size_t n, at::Tensor* (*call)(void*, at::Tensor* const*), void (*drop)(void*),
                    void* context) {
  return m2t::guarded([&] {
    const std::shared_ptr<void> owned(context, drop);
    const auto node = std::make_shared<InterceptGradients>();
    node->change = [call, owned](at::Tensor* const* gradients) { return call(owned.get(), gradients); };
    for (const at::Tensor* tensor : c10::ArrayRef(tensors, n)) node->add_next_edge(torch::autograd::impl::gradient_edge(*tensor));
    for (at::Tensor* tensor : c10::ArrayRef(tensors, n)) {
      *tensor = tensor->variable_data();
      torch::autograd::create_gradient_edge(*tensor, node);
    }
  });
}

// Replaces each of the `n` tensors in `found` by the gradient of its leaf.
char* m2t_gradients(const at::Tensor* const* outputs, const at::Tensor* const* of_outputs, size_t n_outputs,
                    const at::Tensor* const* leaves, size_t n, at::Tensor* const* found) {
  return m2t::guarded([&] {
    const auto list = [](const at::Tensor* const* tensors, size_t n_tensors) {
      variable_list copies;
      for (size_t i = 0; i < n_tensors; ++i) copies.push_back(*tensors[i]);
      return copies;
    };
    const variable_list gradients = torch::autograd::grad(list(outputs, n_outputs), list(leaves, n), list(of_outputs, n_outputs));
    for (size_t i = 0; i < n; ++i) *found[i] = gradients[i];
  });
}

}  // extern "C"
