// Runs the loops of kernels.h over activations in channels-last layout, with equal bits for any number of threads.
//
// Forward and backward take two passes each: one for the sums, one for the result.
#include "cpu_norm.h"

#include <ATen/ATen.h>
#include <ATen/Parallel.h>
#include <torch/csrc/autograd/custom_function.h>

#include <algorithm>
#include <cmath>
#include <vector>

#include "chunks.h"
#include "norm_checks.h"

namespace {

using at::Tensor;
using m2t::dense;

template <typename T>
struct Stored {
  using Type = T;
};
template <>
struct Stored<at::BFloat16> {
  using Type = m2t::BFloat16;
};

// Fewer elements are not worth waking a thread.
constexpr int64_t kLeastShare = 1 << 15;

// The shape of an activation, [rows, channels] in memory, and its chunks.
struct Activation {
  int64_t rows, channels, rows_a_chunk, n_chunks;

  explicit Activation(const Tensor& x) : channels(x.size(1)) {
    rows = channels == 0 ? 0 : x.numel() / channels;
    rows_a_chunk = std::max<int64_t>(64, m2t::kChunk / std::max<int64_t>(channels, 1));
    n_chunks = (rows + rows_a_chunk - 1) / rows_a_chunk;
  }

  // Calls body(first element, rows, chunk) for each chunk.
  template <typename Body>
  void each(Body body) const {
    m2t::in_chunks(n_chunks, [&](int64_t chunk) {
      const int64_t row = chunk * rows_a_chunk;
      body(row * channels, std::min(rows_a_chunk, rows - row), chunk);
    });
  }

  // Calls body(first element, rows) with an equal share for each thread. No bit may depend on the shares.
  template <typename Body>
  void each_share(Body body) const {
    const int64_t n_shares = std::clamp<int64_t>(rows * channels / kLeastShare, 1, at::get_num_threads());
    m2t::in_chunks(n_shares, [&](int64_t share) {
      const int64_t row = rows * share / n_shares;
      body(row * channels, rows * (share + 1) / n_shares - row);
    });
  }
};

template <typename Body>
void by_kind(const Tensor& x, Body body) {
  switch (x.scalar_type()) {
    case at::kFloat: return body(m2t::kernels().f32, float(), float());
    case at::kDouble: return body(m2t::kernels().f64, double(), double());
    default: return body(m2t::kernels().bf16, at::BFloat16(), float());
  }
}

template <typename T>
typename Stored<T>::Type* data(const Tensor& x) {
  return x.defined() ? static_cast<typename Stored<T>::Type*>(x.data_ptr()) : nullptr;
}

// Two sums for each channel. Chunks are added in order, so that the number of threads changes no bit.
struct Sums {
  std::vector<double> first, second, of_chunks;
  int64_t channels;

  explicit Sums(const Activation& of) : first(of.channels), second(of.channels), of_chunks(2 * of.channels * of.n_chunks), channels(of.channels) {}

  double* chunk(int64_t i) { return of_chunks.data() + 2 * channels * i; }

  void add_up() {
    for (size_t at = 0; at < of_chunks.size(); at += 2 * channels) {
      for (int64_t c = 0; c < channels; ++c) {
        first[c] += of_chunks[at + c];
        second[c] += of_chunks[at + channels + c];
      }
    }
  }
};

struct Moments {
  std::vector<double> mean, variance;
};

// Requires a dense x. The variance is biased.
Moments moments_of(const Tensor& x) {
  const Activation shape(x);
  Moments found{std::vector<double>(shape.channels), std::vector<double>(shape.channels)};
  by_kind(x, [&](const auto& loops, auto element, auto accumulator) {
    using T = decltype(element);
    using A = decltype(accumulator);
    // Sums differences from the first row, because plain sums of squares suffer from cancellation.
    std::vector<A> around(shape.channels);
    const T* first_row = static_cast<const T*>(x.data_ptr());
    for (int64_t c = 0; c < shape.channels; ++c) around[c] = static_cast<A>(first_row[c]);
    Sums sums(shape);
    shape.each([&](int64_t at, int64_t rows, int64_t chunk) {
      double* to = sums.chunk(chunk);
      loops.moments(data<T>(x) + at, rows, shape.channels, around.data(), to, to + shape.channels);
    });
    sums.add_up();
    for (int64_t c = 0; c < shape.channels; ++c) {
      const double off = sums.first[c] / shape.rows;
      found.mean[c] = around[c] + off;
      found.variance[c] = std::max(sums.second[c] / shape.rows - off * off, 0.0);
    }
  });
  return found;
}

std::vector<double> values(const Tensor& x) {
  const Tensor doubles = x.to(at::kDouble).contiguous();
  const double* from = doubles.const_data_ptr<double>();
  return std::vector<double>(from, from + doubles.numel());
}

void assign(const Tensor& to, const std::vector<double>& from) {
  to.copy_(at::from_blob(const_cast<double*>(from.data()), {static_cast<int64_t>(from.size())}, at::kDouble));
}

template <typename A>
struct Scaling {
  std::vector<A> scale, shift;

  Scaling(const std::vector<double>& weight, const std::vector<double>& bias, const std::vector<double>& mean,
          const std::vector<double>& variance, double epsilon)
      : scale(mean.size()), shift(mean.size()) {
    for (size_t c = 0; c < mean.size(); ++c) {
      const double factor = weight[c] / std::sqrt(variance[c] + epsilon);
      scale[c] = static_cast<A>(factor);
      shift[c] = static_cast<A>(bias[c] - mean[c] * factor);
    }
  }

  m2t::Affine<A> affine() const { return {scale.data(), shift.data()}; }
};

// y may be x.
void normalise_into(const Tensor& y, const Tensor& x, const Tensor& weight, const Tensor& bias, const Moments& by, double epsilon,
                    const Tensor& residual, m2t::Activation activation) {
  const Activation shape(x);
  by_kind(x, [&](const auto& loops, auto element, auto accumulator) {
    using T = decltype(element);
    const Scaling<decltype(accumulator)> scaling(values(weight), values(bias), by.mean, by.variance, epsilon);
    shape.each_share([&](int64_t at, int64_t rows) {
      const auto* beside = data<T>(residual);
      loops.normalise(data<T>(x) + at, beside ? beside + at : nullptr, data<T>(y) + at, rows, shape.channels, scaling.affine(),
                      activation);
    });
  });
}

// Moves running statistics towards the moments of a batch with n values per channel.
void follow(const Tensor& running_mean, const Tensor& running_variance, const Moments& found, double n, double momentum) {
  std::vector<double> mean = values(running_mean), variance = values(running_variance);
  for (size_t c = 0; c < mean.size(); ++c) {
    mean[c] = (1 - momentum) * mean[c] + momentum * found.mean[c];
    variance[c] = (1 - momentum) * variance[c] + momentum * found.variance[c] * n / (n - 1);
  }
  assign(running_mean, mean);
  assign(running_variance, variance);
}

// Batch normalisation with a backward pass, for training. Without a momentum it normalises by the running statistics,
// which stay as they are.
class BatchNorm : public torch::autograd::Function<BatchNorm> {
 public:
  static Tensor forward(torch::autograd::AutogradContext* context, const Tensor& input, const Tensor& weight, const Tensor& bias,
                        const std::optional<Tensor>& beside, const Tensor& running_mean, const Tensor& running_variance,
                        std::optional<double> momentum, double epsilon, int64_t then) {
    const auto activation = static_cast<m2t::Activation>(then);
    const Tensor x = dense(input);
    const Tensor residual = beside ? dense(*beside) : Tensor();
    const Moments found = momentum ? moments_of(x) : Moments{values(running_mean), values(running_variance)};
    Tensor y = at::empty_like(x);
    normalise_into(y, x, weight, bias, found, epsilon, residual, activation);
    if (momentum) follow(running_mean, running_variance, found, static_cast<double>(x.numel()) / x.size(1), *momentum);

    // The backward pass computes the activation's slope from x. After a residual only a ReLU may follow, which needs y.
    const bool keeps_y = activation == m2t::Activation::kRelu && residual.defined();
    context->save_for_backward({x, weight, bias, keeps_y ? y : Tensor(), as_tensor(found.mean), as_tensor(found.variance)});
    context->saved_data["epsilon"] = epsilon;
    context->saved_data["activation"] = then;
    context->saved_data["residual"] = residual.defined();
    context->saved_data["by_batch"] = momentum.has_value();
    return y;
  }

  static torch::autograd::variable_list backward(torch::autograd::AutogradContext* context, torch::autograd::variable_list gradients) {
    const auto saved = context->get_saved_variables();
    const Tensor &x = saved[0], &weight = saved[1], &bias = saved[2], &y = saved[3];
    // `set_data` can replace a saved tensor without autograd noticing.
    m2t::check_layer(x, weight, bias, saved[4], saved[5], y.defined() ? &y : nullptr);
    m2t::check_like(x, gradients[0], "gradient");
    TORCH_CHECK(dense(x).is_same(x) && (!y.defined() || dense(y).is_same(y)), "an activation was replaced after the forward pass");
    const Moments found{values(saved[4]), values(saved[5])};
    const double epsilon = context->saved_data["epsilon"].toDouble();
    const auto activation = static_cast<m2t::Activation>(context->saved_data["activation"].toInt());
    const bool has_residual = context->saved_data["residual"].toBool();
    const bool is_by_batch = context->saved_data["by_batch"].toBool();
    const Tensor dy = dense(gradients[0]);
    Tensor dx = at::empty_like(x);
    const Tensor g = y.defined() ? at::empty_like(x) : activation == m2t::Activation::kSilu ? dx : Tensor();
    std::vector<double> dweight, dbias;
    const Activation shape(x);
    by_kind(x, [&](const auto& loops, auto element, auto accumulator) {
      using T = decltype(element);
      using A = decltype(accumulator);
      const Scaling<A> scaling(values(weight), values(bias), found.mean, found.variance, epsilon);
      const std::vector<A> mean(found.mean.begin(), found.mean.end());
      Sums sums(shape);
      shape.each([&](int64_t at, int64_t rows, int64_t chunk) {
        double* to = sums.chunk(chunk);
        const auto *from = data<T>(y), *into = data<T>(g);
        loops.sums_back(data<T>(dy) + at, from ? from + at : nullptr, data<T>(x) + at, const_cast<typename Stored<T>::Type*>(into ? into + at : nullptr),
                        rows, shape.channels, scaling.affine(), mean.data(), activation, to, to + shape.channels);
      });
      sums.add_up();
      std::vector<A> slope(shape.channels), level(shape.channels);
      for (int64_t c = 0; c < shape.channels; ++c) {
        const double inverse = 1 / std::sqrt(found.variance[c] + epsilon);
        // These are the paths through the batch's variance and mean.
        if (is_by_batch) {
          slope[c] = static_cast<A>(scaling.scale[c] * inverse * inverse * sums.second[c] / shape.rows);
          level[c] = static_cast<A>(scaling.scale[c] * sums.first[c] / shape.rows);
        }
        sums.second[c] *= inverse;
      }
      const Tensor& upper = g.defined() ? g : dy;
      shape.each_share([&](int64_t at, int64_t rows) {
        loops.input_back(data<T>(upper) + at, data<T>(x) + at, data<T>(dx) + at, rows, shape.channels, scaling.affine(), mean.data(),
                         slope.data(), level.data(), g.defined() ? m2t::Activation::kNone : activation);
      });
      dweight = std::move(sums.second);
      dbias = std::move(sums.first);
    });
    const Tensor dresidual = !has_residual ? Tensor() : g.defined() ? g : dy;
    const auto like = [&](const std::vector<double>& gradient) { return as_tensor(gradient).to(weight.scalar_type()); };
    return {dx, like(dweight), like(dbias), dresidual, Tensor(), Tensor(), Tensor(), Tensor(), Tensor()};
  }

 private:
  static Tensor as_tensor(const std::vector<double>& from) {
    Tensor to = at::empty({static_cast<int64_t>(from.size())}, at::kDouble);
    assign(to, from);
    return to;
  }
};

}  // namespace

namespace m2t::cpu {

bool has_loops(const Tensor& x) {
  const auto kind = x.scalar_type();
  return x.is_cpu() && (kind == at::kFloat || kind == at::kDouble || kind == at::kBFloat16);
}

void moments(const Tensor& x, Tensor* mean, Tensor* variance) {
  const Moments found = moments_of(dense(x));
  *mean = at::empty({x.size(1)}, at::promote_types(x.scalar_type(), at::kFloat));
  *variance = at::empty_like(*mean);
  assign(*mean, found.mean);
  assign(*variance, found.variance);
}

Tensor normalise(const gpu::Layer& of) {
  const Tensor y = dense(of.x);
  const Tensor residual = of.residual.defined() ? dense(of.residual) : Tensor();
  normalise_into(y, y, of.weight, of.bias, {values(of.mean), values(of.variance)}, of.epsilon, residual, of.activation);
  return y;
}

Tensor batch_norm(const gpu::Layer& of, std::optional<double> momentum) {
  const auto beside = of.residual.defined() ? std::optional<Tensor>(of.residual) : std::nullopt;
  return BatchNorm::apply(of.x, of.weight, of.bias, beside, of.mean, of.variance, momentum, of.epsilon, static_cast<int64_t>(of.activation));
}

}  // namespace m2t::cpu
