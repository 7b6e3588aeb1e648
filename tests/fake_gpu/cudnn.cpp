// cuDNN's graph API, through which ATen finds, caches and runs the plans of convolutions. A plan computes nothing.
//
// A healthy device offers one engine, which needs no workspace. With a fault of plans, the first engine needs one, and a second
// engine does without but rounds differently.
#include <cudnn.h>
#include <unistd.h>

#include "device.h"

namespace {

// Some faults concern only convolutions of more images.
constexpr int64_t kFewImages = 4;

struct Descriptor {
  cudnnBackendDescriptorType_t type;
  // Of a tensor.
  int64_t id = 0;
  int64_t first_size = 0;
  // Of an engine, its configuration or its plan.
  int64_t engine = 0;
};

// Of the convolution whose plans this thread makes.
thread_local int64_t n_images = 0;
// Training uses the tuned plans. The trial step before it uses the deterministic ones.
std::atomic<bool> has_trained;

Descriptor& descriptor_of(cudnnBackendDescriptor_t handle) { return *static_cast<Descriptor*>(handle); }

std::string injected() { return fake::injected(fake::selected()); }

int64_t n_engines() {
  const std::string fault = injected();
  return fault == "other-plan" || fault.rfind("other-bits", 0) == 0 || (fault == "other-plan-if-large" && n_images > kFewImages) ? 2 : 1;
}

int64_t workspace_bytes(int64_t engine) {
  if (injected() == "no-workspace" && n_images > kFewImages) return 2 * fake::total_bytes();
  return n_engines() == 2 && engine == 0 ? fake::kWorkspaceBytes : 0;
}

int64_t number_of(const Descriptor& descriptor, cudnnBackendAttributeName_t name) {
  switch (name) {
    case CUDNN_ATTR_OPERATIONGRAPH_ENGINE_GLOBAL_COUNT: return n_engines();
    case CUDNN_ATTR_ENGINE_GLOBAL_INDEX: return descriptor.engine;
    case CUDNN_ATTR_ENGINECFG_WORKSPACE_SIZE:
    case CUDNN_ATTR_EXECUTION_PLAN_WORKSPACE_SIZE: return workspace_bytes(descriptor.engine);
    default: return 0;
  }
}

}  // namespace

bool fake::is_refused_workspace(size_t n_bytes) {
  if (n_bytes != kWorkspaceBytes || !has_trained) return false;
  const std::string fault = ::injected();
  return fault.rfind("other-plan", 0) == 0 || (fault.rfind("other-bits", 0) == 0 && !current_operator().is_deterministic);
}

bool fake::lacks_memory_for_check(bool has_gradients) {
  const Operator& current = current_operator();
  if (!has_trained || current.name.find("convolution") == std::string_view::npos) return false;

  const auto hits_once = [](const char* fault) {
    return ::injected() == fault && unlink(path("gpu" + std::to_string(selected()) + ".fault").c_str()) == 0;
  };
  if (current.name != "aten::convolution_backward") return !has_gradients && hits_once("no-memory-in-inference");
  if (hits_once("no-memory-once")) return true;

  // The check of a step has twice its backward passes: of the device's own slice, and of another's. Any more are an inquiry.
  static std::atomic<int64_t> n_left_for_checks;
  n_left_for_checks += current.is_deterministic ? -1 : 2;
  if (!current.is_deterministic) return false;

  const std::string fault = ::injected();
  return fault == "no-memory-for-checks" || (fault == "other-bits-and-no-memory" && n_left_for_checks < 0);
}

size_t cudnnGetVersion() { return CUDNN_VERSION; }
size_t cudnnGetCudartVersion() { return CUDART_VERSION; }
void cudnnGetLastErrorString(char* message, size_t) { *message = 0; }

const char* cudnnGetErrorString(cudnnStatus_t status) {
  return status == CUDNN_STATUS_NOT_SUPPORTED ? "CUDNN_STATUS_NOT_SUPPORTED" : "CUDNN_STATUS_EXECUTION_FAILED";
}

struct cudnnContext {
  cudaStream_t stream;
};

cudnnStatus_t cudnnCreate(cudnnHandle_t* handle) {
  *handle = new cudnnContext{};
  return CUDNN_STATUS_SUCCESS;
}

cudnnStatus_t cudnnSetStream(cudnnHandle_t handle, cudaStream_t stream) {
  handle->stream = stream;
  return CUDNN_STATUS_SUCCESS;
}

cudnnStatus_t cudnnGetStream(cudnnHandle_t handle, cudaStream_t* stream) {
  *stream = handle->stream;
  return CUDNN_STATUS_SUCCESS;
}

cudnnStatus_t cudnnBackendCreateDescriptor(cudnnBackendDescriptorType_t type, cudnnBackendDescriptor_t* handle) {
  *handle = new Descriptor{type};
  return CUDNN_STATUS_SUCCESS;
}

cudnnStatus_t cudnnBackendDestroyDescriptor(cudnnBackendDescriptor_t handle) {
  delete static_cast<Descriptor*>(handle);
  return CUDNN_STATUS_SUCCESS;
}

cudnnStatus_t cudnnBackendSetAttribute(cudnnBackendDescriptor_t handle, cudnnBackendAttributeName_t name, cudnnBackendAttributeType_t,
                                       int64_t, const void* values) {
  Descriptor& descriptor = descriptor_of(handle);
  const auto* numbers = static_cast<const int64_t*>(values);
  const auto* handles = static_cast<const cudnnBackendDescriptor_t*>(values);

  switch (name) {
    case CUDNN_ATTR_TENSOR_UNIQUE_ID: descriptor.id = *numbers; break;
    case CUDNN_ATTR_TENSOR_DIMENSIONS: descriptor.first_size = *numbers; break;
    case CUDNN_ATTR_ENGINE_GLOBAL_INDEX: descriptor.engine = *numbers; break;
    case CUDNN_ATTR_ENGINECFG_ENGINE:
    case CUDNN_ATTR_EXECUTION_PLAN_ENGINE_CONFIG: descriptor.engine = descriptor_of(*handles).engine; break;
    default: break;
  }
  return CUDNN_STATUS_SUCCESS;
}

cudnnStatus_t cudnnBackendFinalize(cudnnBackendDescriptor_t handle) {
  const Descriptor& descriptor = descriptor_of(handle);
  // ATen gives this id to the input of a convolution.
  if (descriptor.id == 'x') n_images = descriptor.first_size;

  const bool is_plan = descriptor.type == CUDNN_BACKEND_EXECUTION_PLAN_DESCRIPTOR;
  return is_plan && injected() == "no-engine" ? CUDNN_STATUS_NOT_SUPPORTED : CUDNN_STATUS_SUCCESS;
}

// Engines have no notes and no knobs.
cudnnStatus_t cudnnBackendGetAttribute(cudnnBackendDescriptor_t handle, cudnnBackendAttributeName_t name, cudnnBackendAttributeType_t type,
                                       int64_t capacity, int64_t* n_values, void* values) {
  const Descriptor& descriptor = descriptor_of(handle);
  const bool is_ranking = name == CUDNN_ATTR_ENGINEHEUR_RESULTS;
  const int64_t n_known = is_ranking ? n_engines() : type == CUDNN_TYPE_INT64 || name == CUDNN_ATTR_ENGINECFG_ENGINE;
  if (n_values) *n_values = n_known;

  for (int64_t i = 0; values && i < std::min(capacity, n_known); ++i) {
    if (type == CUDNN_TYPE_INT64) {
      static_cast<int64_t*>(values)[i] = number_of(descriptor, name);
    } else {
      descriptor_of(static_cast<cudnnBackendDescriptor_t*>(values)[i]).engine = is_ranking ? i : descriptor.engine;
    }
  }
  return CUDNN_STATUS_SUCCESS;
}

cudnnStatus_t cudnnBackendExecute(cudnnHandle_t, cudnnBackendDescriptor_t plan, cudnnBackendDescriptor_t) {
  if (fake::sticky_error()) return CUDNN_STATUS_EXECUTION_FAILED;

  fake::Operator& current = fake::current_operator();
  while (current.name == "aten::convolution_backward" && injected() == "long-search") usleep(50'000);

  if (!current.is_deterministic) has_trained = true;
  const bool is_second = descriptor_of(plan).engine > 0;
  // ATen's search ranks the plans by their times.
  if (is_second) usleep(100);
  current.has_other_rounding = is_second || (has_trained && injected().rfind("other-bits", 0) == 0);

  fake::has_cached_memory = true;
  fake::launch_empty("cudnnBackendExecute");
  return CUDNN_STATUS_SUCCESS;
}
