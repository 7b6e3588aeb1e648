// softmax(scale·Q·Kᵀ)·V. An item is one head of one image. The scores of a block of queries stay in the cache, and the backward pass
// computes them again.
#pragma once
#include "functions.h"
#include "product.h"
#include "work.h"

namespace m2t {
namespace {
namespace attention {

constexpr int64_t kQueries = 72;
constexpr int64_t kStep = kLanes<float>;

struct Matrix {
  float* at;
  int64_t stride, n_rows, n_columns;

  float* row(int64_t i) const { return at + i * stride; }
  Matrix rows(Range range) const { return {row(range.first), stride, range.n, n_columns}; }
  Factor<float> plain() const { return {at, stride, 1}; }
  Factor<float> transposed() const { return {at, 1, stride}; }
};

// Hands out matrices whose rows can be read in whole vectors. A copy is a mark to go back to.
struct Scratch {
  float* next;

  static int64_t stride(int64_t n_columns) { return round_up(n_columns, 2 * kStep) + kStep; }

  // Enough for the backward pass.
  static int64_t size(const AttentionShape& shape) {
    return 2 * (shape.width + kQueries) * stride(shape.keys) + (shape.keys + 2 * kQueries) * stride(shape.width);
  }

  Matrix take(int64_t n_rows, int64_t n_columns) {
    const Matrix taken{next, stride(n_columns), n_rows, n_columns};
    next = taken.row(n_rows);
    return taken;
  }

  Matrix copy_of(Matrix from) {
    const Matrix to = take(from.n_rows, from.n_columns);
    for (int64_t i = 0; i < from.n_rows; ++i) {
      for (int64_t c = 0; c < from.n_columns; c += kStep) store(to.row(i) + c, Lanes<float>(from.n_columns - c).load(from.row(i) + c));
    }
    return to;
  }

  // Columns of zeros fill the last vector.
  Matrix transpose_of(Matrix from) {
    const Matrix to = take(from.n_columns, round_up(from.n_rows, kStep));
    for (int64_t i = 0; i < from.n_rows; i += kStep) {
      for (int64_t c = 0; c < from.n_columns; c += kStep) {
        Floats columns[kStep];
        load_columns(from.row(i) + c, from.stride, from.n_rows - i, from.n_columns - c, columns);
        for (int64_t lane = 0; lane < least(kStep, from.n_columns - c); ++lane) store(to.row(c + lane) + i, columns[lane]);
      }
    }
    return to;
  }
};

Matrix head_of(const AttentionShape& shape, const Heads& all, int64_t item, int64_t n_tokens) {
  return {all.at + item / shape.heads * all.image_stride + item % shape.heads * all.head_stride, all.token_stride, n_tokens, shape.width};
}

// `right` comes from a Scratch.
void product(Factor<float> left, Matrix right, Matrix result, bool adds = false) {
  for (int64_t c = 0; c < result.n_columns; c += kPanel<float>) {
    const Result<float> part{result.at + c, result.stride, result.n_rows, least(kPanel<float>, result.n_columns - c), adds};
    multiply<float>(left, {right.at + c, right.stride}, right.n_rows, part);
  }
}

// Adds up term(c) for the vectors of a row. It keeps 16 partial sums with every width of vectors, so that they all round alike.
template <typename Term>
M2T_INLINE float sum_of(int64_t n_columns, const Term& term) {
  constexpr int kSums = 16;
  Floats sums[kSums / kStep] = {};
  for (int64_t c = 0; c < n_columns; c += kSums) {
    M2T_UNROLL for (int v = 0; v < kSums / kStep; ++v) {
      if (c + v * kStep < n_columns) sums[v] += term(c + v * kStep);
    }
  }

  float lanes[kSums];
  __builtin_memcpy(lanes, sums, sizeof lanes);
  M2T_UNROLL for (int half = kSums / 2; half > 0; half /= 2) {
    M2T_UNROLL for (int lane = 0; lane < half; ++lane) lanes[lane] += lanes[lane + half];
  }
  return lanes[0];
}

// Returns the softmax of the scores, with zeros in the columns beyond the last key.
Matrix weights_of(const AttentionShape& shape, Matrix queries, Matrix turned_keys, Scratch& scratch) {
  const Matrix weights = scratch.take(queries.n_rows, turned_keys.n_columns);
  product(queries.plain(), turned_keys, weights);

  for (int64_t i = 0; i < weights.n_rows; ++i) {
    float* row = weights.row(i);
    for (int64_t c = shape.keys; c < weights.n_columns; ++c) row[c] = -__builtin_inff();

    Floats maxima = load(row);
    for (int64_t c = kStep; c < weights.n_columns; c += kStep) maxima = load(row + c) > maxima ? load(row + c) : maxima;
    float largest = maxima[0];
    M2T_UNROLL for (int lane = 1; lane < kStep; ++lane) largest = maxima[lane] > largest ? maxima[lane] : largest;

    for (int64_t c = 0; c < weights.n_columns; c += kStep) store(row + c, exponential((load(row + c) - largest) * shape.scale));
    const float share = 1 / sum_of(weights.n_columns, [&](int64_t c) { return load(row + c); });
    for (int64_t c = 0; c < weights.n_columns; c += kStep) store(row + c, load(row + c) * share);
  }
  return weights;
}

// Turns the gradient of the weights into that of Q·Kᵀ.
void softmax_backward(Matrix weights, float scale, Matrix gradient) {
  for (int64_t i = 0; i < weights.n_rows; ++i) {
    const float* weight = weights.row(i);
    float* row = gradient.row(i);

    const float mean = sum_of(weights.n_columns, [&](int64_t c) { return load(weight + c) * load(row + c); });
    for (int64_t c = 0; c < weights.n_columns; c += kStep) store(row + c, load(weight + c) * (load(row + c) - mean) * scale);
  }
}

void forward(Team& team, const AttentionShape& shape, const AttentionOperands& of, Heads y) {
  const Parts blocks(shape.queries, kQueries, kBlockRows);
  each<float>(team, shape.images * shape.heads, Scratch::size(shape), [&](int64_t item, float* memory) {
    Scratch scratch{memory};
    const Matrix turned_keys = scratch.transpose_of(head_of(shape, of.key, item, shape.keys));
    const Matrix values = scratch.copy_of(head_of(shape, of.value, item, shape.keys));

    for (int64_t block = 0; block < blocks.n; ++block) {
      const auto rows_of = [&](const Heads& all) { return head_of(shape, all, item, shape.queries).rows(blocks[block]); };
      Scratch rest = scratch;
      product(weights_of(shape, rows_of(of.query), turned_keys, rest).plain(), values, rows_of(y));
    }
  });
}

void backward(Team& team, const AttentionShape& shape, const AttentionOperands& of, Heads dy, const AttentionOperands& gradients) {
  const Parts blocks(shape.queries, kQueries, kBlockRows);
  each<float>(team, shape.images * shape.heads, Scratch::size(shape), [&](int64_t item, float* memory) {
    const auto by_key = [&](const Heads& all) { return head_of(shape, all, item, shape.keys); };
    Scratch scratch{memory};
    const Matrix keys = scratch.copy_of(by_key(of.key));
    const Matrix turned_keys = scratch.transpose_of(keys);
    const Matrix turned_values = scratch.transpose_of(by_key(of.value));

    for (int64_t block = 0; block < blocks.n; ++block) {
      const auto rows_of = [&](const Heads& all) { return head_of(shape, all, item, shape.queries).rows(blocks[block]); };
      Scratch rest = scratch;
      const Matrix queries = rest.copy_of(rows_of(of.query));
      const Matrix of_output = rest.copy_of(rows_of(dy));
      const Matrix weights = weights_of(shape, queries, turned_keys, rest);
      product(weights.transposed(), of_output, by_key(gradients.value), block > 0);

      const Matrix of_scores = rest.take(weights.n_rows, weights.n_columns);
      product(of_output.plain(), turned_values, of_scores);
      softmax_backward(weights, shape.scale, of_scores);
      product(of_scores.plain(), keys, rows_of(gradients.query));
      product(of_scores.transposed(), queries, by_key(gradients.key), block > 0);
    }
  });
}

}  // namespace attention
}  // namespace
}  // namespace m2t
