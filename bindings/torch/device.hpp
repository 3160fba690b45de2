// What the adapter needs of a GPU's streams. It uses torch's generic device interface, so it is compiled without CUDA's headers and
// also loads into a torch without CUDA.
#pragma once

#include <ATen/core/Tensor.h>
#include <c10/core/Event.h>
#include <c10/core/impl/VirtualGuardImpl.h>

#include <dlfcn.h>

#include <exception>
#include <functional>
#include <optional>

namespace serry {

// stream_handle returns the CUstream of a stream.
template <class Stream> uint64_t stream_handle(const Stream& stream) {
  if constexpr (requires { stream.native_handle(); }) {
    return reinterpret_cast<uint64_t>(stream.native_handle());
  } else { // older versions of torch have only c10::cuda::CUDAStream::stream, and that class is just a c10::Stream
    static const auto of_cuda = [] {
      void* library = dlopen("libc10_cuda.so", RTLD_NOW | RTLD_NOLOAD);
      return reinterpret_cast<void* (*)(const Stream*)>(library ? dlsym(library, "_ZNK3c104cuda10CUDAStream6streamEv") : nullptr);
    }();
    TORCH_CHECK(of_cuda && stream.device().is_cuda(), "serry: cannot use the streams of ", stream.device(), " with this version of torch");
    return reinterpret_cast<uint64_t>(of_cuda(&stream));
  }
}

// driver_function returns a function of the CUDA driver, which torch has loaded if it has a stream on a GPU.
template <class... Arguments> auto driver_function(const char* name) {
  void* driver = dlopen("libcuda.so.1", RTLD_NOW | RTLD_NOLOAD);
  void* function = driver ? dlsym(driver, name) : nullptr;
  TORCH_CHECK(function, "serry: cannot find ", name, " in the CUDA driver: only NVIDIA's GPUs are supported");
  return reinterpret_cast<int (*)(Arguments...)>(function);
}

// capturing reports whether a stream is capturing a graph. It asks the driver, because only recent versions of torch can tell.
// If the driver fails, the answer is no: the library then meets the same error, and reports it.
inline bool capturing(const c10::Stream& stream) {
  if (stream.id() == 0 || !stream.device().is_cuda()) return false; // the default stream cannot be captured
  static const auto is_capturing = driver_function<uint64_t, int*>("cuStreamIsCapturing");
  constexpr int kNoContext = 201; // CUDA_ERROR_INVALID_CONTEXT
  int status = 0, code = is_capturing(stream_handle(stream), &status);
  if (C10_UNLIKELY(code == kNoContext)) { // this thread has not called CUDA yet
    void* context = nullptr;
    code = driver_function<void**, int>("cuDevicePrimaryCtxRetain")(&context, stream.device_index());
    if (code == 0) code = driver_function<void*>("cuCtxPushCurrent_v2")(context);
    if (code != 0) return false;
    code = is_capturing(stream_handle(stream), &status);
    driver_function<void**>("cuCtxPopCurrent_v2")(&context);
  }
  return code == 0 && status != 0;
}

// leave_if_gpu_failed takes this process out of all worlds if the GPU has a sticky error, so that the other ranks need not time out.
void leave_if_gpu_failed(c10::Device device) noexcept;

// GPUWatch calls that if an exception ends its scope. A faulty kernel usually runs before a call, so torch meets its error first.
struct GPUWatch {
  std::optional<c10::Device> device;
  ~GPUWatch() {
    if (C10_UNLIKELY(device) && std::uncaught_exceptions()) leave_if_gpu_failed(*device);
  }
};

// current_stream returns the calling thread's current stream.
inline c10::Stream current_stream(c10::Device device) {
  TORCH_CHECK(!device.is_meta(), "serry: cannot communicate a tensor on the meta device: it has no data");
  return c10::impl::VirtualGuardImpl(device.type()).getStream(device);
}

// add_break makes a function run between the segments of the graph that is being captured. It throws if that graph cannot have breaks.
void add_break(std::function<void()> replay);

// refuse_capture throws the error for a call that cannot be a break.
[[noreturn]] void refuse_capture();

// stream_with_handle is the inverse of stream_handle. To torch, the id of a stream that is not from its pool is the CUstream.
inline c10::Stream stream_with_handle(c10::Device device, uint64_t handle) {
  const c10::Stream stream(c10::Stream::UNSAFE, device, static_cast<c10::StreamId>(handle));
  TORCH_CHECK(stream_handle(stream) == handle, "serry: cannot use its own streams on ", device, " with this version of torch");
  return stream;
}

// record_stream keeps torch's allocator from reusing t's memory before the work that is on the stream when t is freed has run.
inline void record_stream(const at::Tensor& t, c10::Stream stream) {
  c10::impl::VirtualGuardImpl(stream.device_type()).recordDataPtrOnStream(t.storage().data_ptr(), stream);
}

} // namespace serry
