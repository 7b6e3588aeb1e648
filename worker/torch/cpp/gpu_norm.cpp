// Launches the kernels of gpu/norm_kernels.cu on libtorch's current stream. Rust compiles and checks them, and calls the
// driver.
#include "gpu_norm.h"

#include <ATen/ATen.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <torch/csrc/autograd/custom_function.h>

#include <algorithm>
#include <atomic>
#include <climits>
#include <optional>

#include "gpu/norm_launch.h"
#include "shim.h"

namespace m2t::gpu {

// As `RawLaunch` in src/shim.rs.
struct Launch {
  uint32_t kernel, is_wide, n_tiles, n_slabs, n_threads;
  void* arguments;
  void* stream;
};

// Returns 0, or else leaves the driver's error in `text`.
using LaunchFunction = int (*)(const void* module, const Launch* launch, char* text, size_t room);

namespace {

using at::Tensor;
using torch::autograd::variable_list;

// The kernels for one type of elements. A module lives as long as the process.
struct Module {
  std::atomic<LaunchFunction> launch{nullptr};
  std::atomic<const void*> handle{nullptr};
  // A bit for each `Operation` that uses them.
  std::atomic<uint32_t> operations{0};
};

// In the order of `Element` in src/norm/kernels.rs.
Module modules[3];

Module* module_of(at::ScalarType type) {
  return type == at::kFloat ? &modules[0] : type == at::kBFloat16 ? &modules[1] : type == at::kHalf ? &modules[2] : nullptr;
}

void* address(const Tensor& x) { return x.defined() ? x.data_ptr() : nullptr; }
float* floats(const Tensor& x) { return static_cast<float*>(address(x)); }

// A pass over dense activations of one shape: the arguments of its kernels, and their scratch memory.
class Pass {
 public:
  Arguments arguments{};

  // `activations` has x first, then all others that the kernels touch. Those may be undefined.
  explicit Pass(std::initializer_list<Tensor> activations) : x_(*activations.begin()) {
    const int channels = static_cast<int>(x_.size(1));
    const int wide = static_cast<int>(kWideBytes / x_.element_size());
    const auto is_aligned = [](const Tensor& x) { return reinterpret_cast<uintptr_t>(address(x)) % kWideBytes == 0; };
    const bool is_wide = channels % wide == 0 && std::all_of(activations.begin(), activations.end(), is_aligned);
    arguments.grid = grid_of(x_.numel() / channels, channels, is_wide ? wide : 1);
    arguments.x = address(x_);
  }

  // Returns new memory of [n_rows, channels].
  Tensor per_channel(int64_t n_rows) const { return at::empty({n_rows, x_.size(1)}, x_.options().dtype(at::kFloat)); }

  // Launches kMoments or kGradientSums.
  void sum(Kernel kernel) {
    scratch_ = per_channel(1 + 2 * arguments.grid.n_slabs);
    arguments.centre = floats(scratch_);
    arguments.sums = arguments.centre + arguments.grid.channels;
    launch(kernel);
  }

  void launch(Kernel kernel) {
    const auto& cuda = *c10::impl::getDeviceGuardImpl(c10::kCUDA);
    const Grid& grid = arguments.grid;
    const auto n_slabs = static_cast<uint32_t>(n_slabs_of(kernel, grid));
    const Launch launch{kernel,   grid.width > 1, static_cast<uint32_t>(grid.n_tiles), n_slabs,
                        kThreads, &arguments,     cuda.getStreamNativeHandle(cuda.getStream(x_.device()))};
    const Module& module = *module_of(x_.scalar_type());
    char text[256] = "";
    TORCH_CHECK(module.launch.load()(module.handle, &launch, text, sizeof text) == 0, "CUDA driver error: ", text);
  }

 private:
  Tensor x_, scratch_;
};

// Returns a pass that writes the layer's result to y. x and the residual must be dense.
Pass forward_pass(const Layer& layer, const Tensor& y) {
  Pass pass({layer.x, layer.residual, y});
  Arguments& a = pass.arguments;
  a.residual = address(layer.residual);
  a.y = address(y);
  a.weight = floats(layer.weight);
  a.bias = floats(layer.bias);
  a.epsilon = static_cast<float>(layer.epsilon);
  a.then = layer.is_rectified() ? Arguments::kRelu : layer.activation == Activation::kSilu ? Arguments::kSilu : Arguments::kNothing;
  return pass;
}

void use_statistics(Pass& pass, const Layer& layer) {
  pass.arguments.base_mean = floats(layer.mean);
  pass.arguments.base_variance = floats(layer.variance);
}

void use_batch(Pass& pass, Shares shares) {
  pass.arguments.mean_share = static_cast<float>(shares.mean);
  pass.arguments.variance_share = static_cast<float>(shares.variance);
  pass.sum(kMoments);
}

Layer with_dense_activations(Layer layer) {
  layer.x = dense(layer.x);
  if (layer.residual.defined()) layer.residual = dense(layer.residual);
  return layer;
}

// Without a momentum it normalises by the layer's statistics, which stay as they are. Its second output only makes room
// for the gradient of `fork`.
class FusedNorm : public torch::autograd::Function<FusedNorm> {
 public:
  // Autograd finds the tensors that have gradients only among the arguments themselves.
  static variable_list forward(torch::autograd::AutogradContext* context, const Tensor&, const Tensor&, const Tensor&,
                               const std::optional<Tensor>&, const Layer& given, std::optional<double> momentum) {
    const Layer layer = with_dense_activations(given);
    Tensor y = at::empty_like(layer.x);
    Pass pass = forward_pass(layer, y);
    const Tensor used = pass.per_channel(kUsedRows);
    if (momentum) {
      use_batch(pass, {1, 1});
      pass.arguments.running_mean = floats(layer.mean);
      pass.arguments.running_variance = floats(layer.variance);
      pass.arguments.momentum = static_cast<float>(*momentum);
    } else {
      use_statistics(pass, layer);
    }
    pass.arguments.used = floats(used);
    pass.launch(kNormalise);

    const bool keeps_y = layer.is_rectified() && layer.residual.defined();
    context->save_for_backward({layer.x, used, keeps_y ? y : Tensor()});
    context->saved_data["then"] = int64_t{pass.arguments.then};
    context->saved_data["residual"] = layer.residual.defined();
    context->saved_data["by_batch"] = momentum.has_value();
    context->set_materialize_grads(false);
    return {y, y.tensor_data()};
  }

  static variable_list backward(torch::autograd::AutogradContext* context, variable_list gradients) {
    const auto saved = context->get_saved_variables();
    const Tensor &x = saved[0], &used = saved[1], &y = saved[2];
    if (!gradients[0].defined()) std::swap(gradients[0], gradients[1]);
    if (!gradients[0].defined()) return variable_list(6);
    const Tensor dy = dense(gradients[0]);
    const Tensor dy_of_fork = gradients[1].defined() ? dense(gradients[1]) : Tensor();
    // `set_data` can replace a saved tensor without autograd noticing.
    const auto is_like_dy = [&](const Tensor& kept) {
      return kept.sizes() == dy.sizes() && kept.dtype() == dy.dtype() && kept.device() == dy.device() && dense(kept).is_same(kept);
    };
    TORCH_CHECK(is_like_dy(x) && (!y.defined() || is_like_dy(y)), "an activation was replaced after the forward pass");
    const Tensor dx = at::empty_like(x);
    const bool has_residual = context->saved_data["residual"].toBool();
    const bool is_dy_changed = y.defined() || dy_of_fork.defined();
    const Tensor masked = has_residual && is_dy_changed ? at::empty_like(x) : Tensor();
    Pass pass({x, y, dy, dy_of_fork, dx, masked});
    const Tensor daffine = pass.per_channel(2);
    Arguments& a = pass.arguments;
    a.used = floats(used);
    a.y = address(y);
    a.dy = address(dy);
    a.dy_of_fork = address(dy_of_fork);
    a.dresidual = address(masked);
    a.then = static_cast<Arguments::Then>(context->saved_data["then"].toInt());
    pass.sum(kGradientSums);
    if (masked.defined()) {
      a.dy = address(masked);
      a.dy_of_fork = a.y = a.dresidual = nullptr;
      a.then = Arguments::kNothing;
    }
    a.dx = address(dx);
    a.dweight = floats(daffine[0]);
    a.dbias = floats(daffine[1]);
    a.is_by_batch = context->saved_data["by_batch"].toBool();
    pass.launch(kInputGradient);
    const Tensor dresidual = !has_residual ? Tensor() : masked.defined() ? masked : dy;
    return {dx, daffine[0], daffine[1], dresidual, Tensor(), Tensor()};
  }
};

Tensor with_backward(const Layer& layer, std::optional<double> momentum) {
  const auto residual = layer.residual.defined() ? std::optional<Tensor>(layer.residual) : std::nullopt;
  return FusedNorm::apply(layer.x, layer.weight, layer.bias, residual, layer, momentum)[0];
}

}  // namespace

bool serves(Operation operation, const Layer& layer) {
  const Module* module = layer.x.is_cuda() ? module_of(layer.x.scalar_type()) : nullptr;
  if (!module || !(module->operations >> static_cast<int>(operation) & 1) || layer.activation == Activation::kHardSwish) return false;
  const auto is_plain = [](const Tensor& vector) { return vector.scalar_type() == at::kFloat && vector.is_contiguous(); };
  const bool has_shape = layer.x.numel() > 0 && layer.x.size(1) <= INT_MAX / 2;
  return has_shape && is_plain(layer.weight) && is_plain(layer.bias) && is_plain(layer.mean) && is_plain(layer.variance);
}

Tensor normalise(const Layer& given) {
  const Layer layer = with_dense_activations(given);
  Pass pass = forward_pass(layer, layer.x);
  use_statistics(pass, layer);
  pass.launch(kNormalise);
  return layer.x;
}

Tensor blended_norm(const Layer& given, Shares shares, Tensor* mean, Tensor* variance) {
  const Layer layer = with_dense_activations(given);
  Pass pass = forward_pass(layer, layer.x);
  use_batch(pass, shares);
  use_statistics(pass, layer);
  const Tensor moments = pass.per_channel(2);
  *mean = moments[0];
  *variance = moments[1];
  pass.arguments.batch_mean = floats(*mean);
  pass.arguments.batch_variance = floats(*variance);
  pass.launch(kNormalise);
  return layer.x;
}

Tensor batch_norm(const Layer& layer, double momentum) { return with_backward(layer, momentum); }

Tensor fixed_norm(const Layer& layer) { return with_backward(layer, std::nullopt); }

}  // namespace m2t::gpu

extern "C" {

// Replaces `second` by a tensor for a second use of y. If y comes from the kernels, their backward pass adds both gradients.
char* m2t_fork(const at::Tensor* y, at::Tensor* second) {
  return m2t::guarded([&] {
    *second = *y;
    if (!dynamic_cast<torch::autograd::CppNode<m2t::gpu::FusedNorm>*>(y->grad_fn().get())) return;
    *second = y->variable_data();
    torch::autograd::impl::set_gradient_edge(*second, {y->grad_fn(), 1});
  });
}

// Lets the `operations` on tensors of one type use the kernels of a module, and all others libtorch's.
void m2t_use_norm_kernels(uint8_t element, uint32_t operations, m2t::gpu::LaunchFunction launch, const void* handle) {
  auto& module = m2t::gpu::modules[element];
  module.launch = launch;
  module.handle = handle;
  module.operations = operations;
}

}  // extern "C"
