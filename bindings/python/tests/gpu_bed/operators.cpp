// torch's kernels are machine code for GPUs, which cannot run here. Loading this library replaces them with torch's CPU kernels, which
// then work on the simulated GPU's memory. Like real kernels they are queued on the current stream, and can be captured in a graph.
//
// Allocation, views, streams, events, graphs, and copies to and from the host remain torch's own CUDA code.
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/ops/copy_native.h>
#include <ATen/ops/empty_strided.h>
#include <ATen/ops/from_blob.h>
#include <c10/core/InferenceMode.h>
#include <c10/core/impl/VirtualGuardImpl.h>
#include <c10/cuda/CUDAStream.h>
#include <cuda_runtime_api.h>
#include <torch/library.h>

#include <cstring>
#include <mutex>
#include <set>

#include "launch.hpp"

namespace {

using Stack = std::vector<c10::IValue>;
using Convert = std::function<at::Tensor(const at::Tensor&)>;

// span returns the number of bytes from a tensor's first element to the end of its last.
size_t span(const at::Tensor& t) {
  int64_t last = 0;
  for (int64_t d = 0; d < t.dim(); d++) last += (t.size(d) - 1) * t.stride(d);
  return t.numel() ? (last + 1) * t.itemsize() : 0;
}

at::Tensor zeros_on_cpu(const at::Tensor& like) {
  auto t = at::empty_strided(like.sizes(), like.strides(), like.options().device(at::kCPU));
  if (t.numel()) std::memset(t.mutable_data_ptr(), 0, span(t));
  return t;
}

// alias returns a CPU tensor over the memory of a GPU tensor. Like the argument of a kernel, it does not keep that memory allocated.
at::Tensor alias(const at::Tensor& t) {
  if (!t.numel()) return zeros_on_cpu(t);
  return at::from_blob(bed::on_host(t.const_data_ptr(), span(t)), t.sizes(), t.strides(), t.options().device(at::kCPU));
}

// for_cpu returns an argument for the CPU's kernel. A CPU tensor among the arguments is a scalar, which a real kernel gets by value.
c10::IValue for_cpu(const c10::IValue& value, const Convert& convert) {
  if (value.isDevice()) return at::Device(at::kCPU);
  if (value.isTensor() && value.toTensor().defined()) {
    const auto& t = value.toTensor();
    if (t.is_cuda()) return convert(t);
    auto copy = t.clone();
    if (t.unsafeGetTensorImpl()->is_wrapped_number()) copy.unsafeGetTensorImpl()->set_wrapped_number(true);
    return copy;
  }
  if (!value.isList()) return value;
  auto list = value.toList().copy();
  for (size_t i = 0; i < list.size(); i++) list.set(i, for_cpu(list.get(i), convert));
  return list;
}

Stack all_for_cpu(c10::ArrayRef<c10::IValue> arguments, const Convert& convert) {
  Stack converted;
  for (const auto& value : arguments) converted.push_back(for_cpu(value, convert));
  return converted;
}

// call runs the CPU's kernel, whatever the modes of the calling thread are.
Stack call(const c10::OperatorHandle& op, Stack stack) {
  const c10::InferenceMode without_autograd;
  op.redispatchBoxed(c10::DispatchKeySet(c10::DispatchKey::CPU), &stack);
  return stack;
}

at::Device device_of(c10::ArrayRef<c10::IValue> arguments) {
  std::optional<at::Device> found;
  for (const auto& argument : arguments)
    argument.visit([&](const c10::IValue& v) {
      if (!found && v.isTensor() && v.toTensor().defined() && v.toTensor().is_cuda()) found = v.toTensor().device();
      return false;
    });
  return found.value_or(c10::impl::VirtualGuardImpl(at::kCUDA).getDevice());
}

// needs_values reports whether the shapes of an operator's results depend on the values of its arguments.
bool needs_values(const c10::OperatorHandle& op, c10::ArrayRef<c10::IValue> arguments) {
  if (op.schema().name() != "aten::index") return op.hasTag(at::Tag::dynamic_output_shape) || op.hasTag(at::Tag::data_dependent_output);
  const auto indexes = arguments[1].toListRef();
  return std::any_of(indexes.begin(), indexes.end(), [](auto& i) { return i.isTensor() && i.toTensor().scalar_type() == at::kBool; });
}

void check(int code) { TORCH_CHECK(code == 0, "CUDA error: ", cudaGetErrorString(static_cast<cudaError_t>(code))); }

bool is_written(const c10::Argument& argument) { return argument.alias_info() && argument.alias_info()->isWrite(); }

// is_memcpy reports whether torch would leave a call to cudaMemcpyAsync.
bool is_memcpy(const c10::FunctionSchema& schema, c10::ArrayRef<c10::IValue> arguments) {
  if (schema.name() != "aten::copy_") return false;
  const auto &to = arguments[0].toTensor(), &from = arguments[1].toTensor();
  return to.dtype() == from.dtype() && to.numel() == from.numel() && to.is_contiguous() && from.is_contiguous();
}

// load_at_first_use loads a kernel as CUDA does by default. An operator has one for each combination of its tensors' types.
void load_at_first_use(const c10::FunctionSchema& schema, c10::ArrayRef<c10::IValue> arguments) {
  static auto& mutex = *new std::mutex;
  static auto& loaded = *new std::set<std::string>;
  if (is_memcpy(schema, arguments)) return;
  std::string kernel = schema.name();
  for (const auto& argument : arguments)
    if (argument.isTensor() && argument.toTensor().defined()) kernel += c10::str(" ", argument.toTensor().dtype());
  const std::lock_guard lock(mutex);
  if (loaded.insert(kernel).second) check(serry_test_load_lazily());
}

// run_on_host is the CUDA kernel of every operator. It finds the shapes of the results by a trial on zeros. If they depend on the values,
// the trial uses those, and so waits for the stream as the real operator does.
void run_on_host(const c10::OperatorHandle& op, Stack* stack) {
  const auto& schema = op.schema();
  const Stack arguments = torch::jit::pop(*stack, schema.arguments().size());
  const auto device = device_of(arguments);
  const c10::DeviceGuard guard(device);
  const CUstream stream = c10::cuda::getCurrentCUDAStream(device.index()).stream();
  const bool waits = needs_values(op, arguments);
  if (waits) check(cudaStreamSynchronize(stream));

  std::vector<size_t> written;
  bool resizes = false;
  for (size_t i = 0; i < arguments.size(); i++)
    if (is_written(schema.arguments()[i])) written.push_back(i), resizes |= schema.arguments()[i].is_out();
  Stack results;
  if (written.empty() || resizes) {
    const Stack trial = all_for_cpu(arguments, waits ? Convert([](auto& t) { return alias(t).clone(); }) : zeros_on_cpu);
    results = call(op, trial);
    for (const size_t i : written)
      if (arguments[i].isTensor()) arguments[i].toTensor().resize_(trial[i].toTensor().sizes());
  }

  std::vector<std::pair<size_t, at::Tensor>> targets; // for each new tensor, its index among the results, and its alias
  for (size_t i = 0; i < schema.returns().size(); i++) {
    if (i < written.size()) {
      stack->push_back(arguments[written[i]]);
    } else if (results.at(i).isTensor()) {
      const auto& like = results[i].toTensor();
      const auto made = at::empty_strided(like.sizes(), like.strides(), like.options().device(device));
      targets.emplace_back(i, alias(made)), stack->push_back(made);
    } else {
      TORCH_CHECK(waits && !results[i].isList(), "the test bed cannot run ", schema.name());
      stack->push_back(results[i]);
    }
  }
  check(cudaSetDevice(device.index()));
  load_at_first_use(schema, arguments);
  check(bed::launch(stream, [op, aliases = all_for_cpu(arguments, alias), targets] {
    const Stack values = call(op, aliases);
    const c10::InferenceMode without_autograd;
    for (const auto& [i, target] : targets) target.copy_(values[i].toTensor());
  }));
}

// copy leaves copies to and from the host to torch, which brings their parts that need a kernel back here. A copy between two GPUs
// goes through the host.
void copy(const c10::OperatorHandle& op, Stack* stack) {
  const auto arguments = torch::jit::last(*stack, 3);
  at::Tensor to = arguments[0].toTensor();
  const at::Tensor from = arguments[1].toTensor();
  const bool non_blocking = arguments[2].toBool();
  if (to.device() == from.device()) return run_on_host(op, stack);
  torch::jit::drop(*stack, 3);
  stack->push_back(at::native::copy_(to, to.is_cuda() && from.is_cuda() ? from.cpu() : from, non_blocking));
}

// launches_no_kernel reports whether an operator's own CUDA code can run here.
bool launches_no_kernel(const c10::FunctionSchema& schema) {
  static const std::set<std::string> names = {
      "aten::empty",         "aten::empty_strided",      "aten::resize_", "aten::set_", "aten::is_set_to",
      "aten::record_stream", "aten::_local_scalar_dense"};
  const auto& results = schema.returns();
  const bool is_view = !results.empty() && results[0].alias_info() && !is_written(results[0]);
  return is_view || names.contains(schema.name());
}

struct Silence : c10::WarningHandler {
  void process(const c10::Warning&) override {}
};

TORCH_LIBRARY_IMPL(aten, CUDA, library) {
  Silence silence; // torch warns when a kernel is replaced
  const c10::WarningUtils::WarningHandlerGuard guard(&silence);
  auto& dispatcher = c10::Dispatcher::singleton();
  for (const auto& name : dispatcher.getAllOpNames()) {
    const auto op = dispatcher.findSchema(name);
    if (!op || !name.name.starts_with("aten::") || !op->hasKernelForDispatchKey(c10::DispatchKey::CUDA)) continue;
    if (!launches_no_kernel(op->schema()))
      library.impl(c10::toString(name).c_str(), torch::CppFunction::makeFromBoxedFunction<run_on_host>());
  }
  library.impl("copy_", torch::CppFunction::makeFromBoxedFunction<copy>());
}

} // namespace
