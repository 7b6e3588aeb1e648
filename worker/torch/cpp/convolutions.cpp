// The table of convolutions.h. M2T_CONVOLUTIONS is the name that this compilation gives it.
#include "convolutions.h"

#include "cpu/attention.h"
#include "cpu/depthwise.h"
#include "cpu/direct.h"
#include "cpu/linear.h"
#include "cpu/winograd.h"

namespace m2t {
namespace {

template <typename T>
constexpr Convolutions<T> convolutions() {
  return {{direct::forward<T>, direct::input_gradient<T>, direct::weight_gradient<T>},
          {winograd::forward<T>, winograd::input_gradient<T>, winograd::weight_gradient<T>},
          {depthwise::forward<T>, depthwise::input_gradient<T>, depthwise::weight_gradient<T>}};
}

}  // namespace

const ConvKernels& M2T_CONVOLUTIONS() {
  static constexpr ConvKernels table{convolutions<float>(), convolutions<double>(),
                                     {linear::forward, linear::gelu_backward, attention::forward, attention::backward}};
  return table;
}

}  // namespace m2t
