// Operations on long vectors, each in one pass. The vectors of a call are contiguous, of one
// length and of one type, float or double. Quantised totals are int64.
#include "shim.h"

#include <ATen/ATen.h>

#include <cmath>
#include <vector>

#include "chunks.h"

namespace {

template <typename Body>
void by_flat_kind(const at::Tensor& x, Body body) {
  if (x.scalar_type() == at::kDouble) {
    body(m2t::kernels().flat64, double());
  } else {
    TORCH_CHECK(x.scalar_type() == at::kFloat, "a flat vector must be float or double, not ", x.scalar_type());
    body(m2t::kernels().flat32, float());
  }
}

template <typename A>
A* data(at::Tensor* x, int64_t n) {
  TORCH_CHECK(x->is_cpu() && x->is_contiguous() && x->numel() == n, "a flat vector must be contiguous, on the CPU and have ", n, " elements");
  return x->data_ptr<A>();
}

struct ElementRange {
  int64_t first, n;
};

// `vectors` are parameters, mean, square and gradient.
void adapt_on_gpu(at::Tensor* const* vectors, c10::ArrayRef<ElementRange> ranges, const m2t::AdamUpdate& by, const at::Tensor* divisor) {
  std::vector<at::Tensor> lists[4];
  for (const ElementRange range : ranges) {
    for (int i = 0; i < 4; ++i) lists[i].push_back(vectors[i]->narrow(0, range.first, range.n));
  }
  const auto& [p, mean, square, g] = lists;

  // The kernel takes a divisor only in float32.
  std::optional<at::Tensor> scale;
  if (divisor && divisor->scalar_type() == at::kFloat) {
    scale = *divisor;
  } else if (divisor) {
    at::_foreach_div_(g, *divisor);
  }

  // The factors include the corrections of the bias. After so many steps, the kernel's own are 1.
  const std::vector<at::Tensor> steps(ranges.size(), at::full({}, 1e30, vectors[0]->options().dtype(at::kFloat)));
  // The kernel multiplies the decay by the rate, so only an infinite epsilon makes it decay without a step.
  const double rate = by.rate == 0 ? 1 : by.rate;
  const double epsilon = by.rate == 0 ? INFINITY : by.epsilon;
  at::_fused_adamw_(p, g, mean, square, {}, steps, rate, by.beta1, by.beta2, (1 - by.retained) / rate, epsilon, /*amsgrad=*/false, /*maximize=*/false, scale);
}

}  // namespace

extern "C" {

char* m2t_largest(at::Tensor* x, double* out) {
  return m2t::guarded([&] {
    const int64_t n = x->numel();
    by_flat_kind(*x, [&](const auto& loops, auto zero) {
      const auto* from = data<decltype(zero)>(x, n);
      std::vector<double> of_piece(n / m2t::kChunk + 1);
      m2t::in_pieces(n, [&](int64_t at, int64_t length) { of_piece[at / m2t::kChunk] = loops.largest(from + at, length); });
      *out = 0;
      for (const double largest : of_piece) *out = largest > *out || std::isnan(largest) ? largest : *out;
    });
  });
}

char* m2t_square(at::Tensor* x, double* out) {
  return m2t::guarded([&] {
    const int64_t n = x->numel();
    by_flat_kind(*x, [&](const auto& loops, auto zero) {
      const auto* from = data<decltype(zero)>(x, n);
      std::vector<double> of_piece(n / m2t::kChunk + 1);
      m2t::in_pieces(n, [&](int64_t at, int64_t length) { of_piece[at / m2t::kChunk] = loops.square(from + at, length); });
      *out = 0;
      for (const double square : of_piece) *out += square;
    });
  });
}

char* m2t_quantise(at::Tensor* x, double scale, uint8_t add, at::Tensor* total) {
  return m2t::guarded([&] {
    const int64_t n = x->numel();
    auto* to = data<int64_t>(total, n);
    by_flat_kind(*x, [&](const auto& loops, auto zero) {
      const auto* from = data<decltype(zero)>(x, n);
      m2t::in_pieces(n, [&](int64_t at, int64_t length) { loops.quantise(from + at, length, scale, add, to + at); });
    });
  });
}

char* m2t_dequantise(at::Tensor* total, double scale, at::Tensor* x) {
  return m2t::guarded([&] {
    const int64_t n = x->numel();
    const auto* from = data<int64_t>(total, n);
    by_flat_kind(*x, [&](const auto& loops, auto zero) {
      auto* to = data<decltype(zero)>(x, n);
      m2t::in_pieces(n, [&](int64_t at, int64_t length) { loops.dequantise(from + at, length, scale, to + at); });
    });
  });
}

char* m2t_descend(at::Tensor* p, at::Tensor* buffer, at::Tensor* g, double momentum, double inner, double decay, double outer) {
  return m2t::guarded([&] {
    if (!p->is_cpu() && momentum > 0) {
      return at::_fused_sgd_({*p}, {*g}, {*buffer}, decay, momentum, outer, /*dampening=*/1 - inner, false, false, false);
    }
    if (!p->is_cpu()) return void(p->sub_(at::add_out(*buffer, *g, *p, decay).mul_(inner), outer));
    const int64_t n = p->numel();
    by_flat_kind(*p, [&](const auto& loops, auto zero) {
      using A = decltype(zero);
      auto *moved = data<A>(p, n), *kept = data<A>(buffer, n), *from = data<A>(g, n);
      m2t::in_pieces(n, [&](int64_t at, int64_t length) {
        loops.descend(moved + at, kept + at, from + at, length, static_cast<A>(momentum), static_cast<A>(inner), static_cast<A>(decay),
                      static_cast<A>(outer));
      });
    });
  });
}

// `bounds` has the first element and the length of each range. `divisor` may be null.
char* m2t_adapt(at::Tensor* const* vectors, const void* bounds, size_t n_ranges, const m2t::AdamUpdate* by, const at::Tensor* divisor) {
  return m2t::guarded([&] {
    const c10::ArrayRef<ElementRange> ranges(static_cast<const ElementRange*>(bounds), n_ranges);
    if (ranges.empty()) return;
    TORCH_CHECK(vectors[0]->is_cpu() ? !divisor : by->clipping == 1, "a CPU clips by a factor, and a GPU by a divisor");
    if (!vectors[0]->is_cpu()) return adapt_on_gpu(vectors, ranges, *by, divisor);

    const int64_t n = vectors[0]->numel();
    std::vector<ElementRange> pieces;
    for (const ElementRange range : ranges) {
      TORCH_CHECK(range.first >= 0 && range.n <= n - range.first, "a range must lie within its vector");
      for (int64_t at = 0; at < range.n; at += m2t::kChunk) pieces.push_back({range.first + at, std::min(m2t::kChunk, range.n - at)});
    }

    by_flat_kind(*vectors[0], [&](const auto& loops, auto zero) {
      using A = decltype(zero);
      auto *p = data<A>(vectors[0], n), *m = data<A>(vectors[1], n), *v = data<A>(vectors[2], n), *g = data<A>(vectors[3], n);
      m2t::in_chunks(pieces.size(), [&](int64_t piece) {
        const int64_t at = pieces[piece].first;
        loops.adapt(p + at, m + at, v + at, g + at, pieces[piece].n, *by);
      });
    });
  });
}

// The CPU rounds the product, so that its result does not depend on fused multiply-add.
char* m2t_follow(at::Tensor* teacher, at::Tensor* student, double momentum) {
  return m2t::guarded([&] {
    const int64_t n = teacher->numel();
    by_flat_kind(*teacher, [&](const auto& loops, auto zero) {
      using A = decltype(zero);
      auto *to = data<A>(teacher, n), *from = data<A>(student, n);
      m2t::in_pieces(n, [&](int64_t at, int64_t length) {
        loops.follow(to + at, from + at, length, static_cast<A>(momentum), static_cast<A>(1 - momentum));
      });
    });
  });
}

}  // extern "C"
