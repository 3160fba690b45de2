// Staging holds the dense copies in host memory through which an operation reads and writes tensors that the library cannot use in place:
// strided, conjugated and negated views, and tensors on a device.
//
// The code for devices uses only torch's generic streams and events. It has not run on a GPU.
#pragma once

#include "errors.hpp"

#include <ATen/ATen.h>
#include <ATen/MemoryOverlap.h>
#include <c10/core/Event.h>
#include <c10/core/StreamGuard.h>
#include <c10/core/impl/VirtualGuardImpl.h>
#include <c10/util/SmallVector.h>

#include <algorithm>
#include <chrono>
#include <cstring>
#include <optional>
#include <thread>

namespace serry {

// poll_until waits for a condition that nothing signals. It runs Python's signal handlers meanwhile, and throws after timeout.
template <class Condition> void poll_until(Condition done, std::chrono::nanoseconds timeout, const char* what) {
  const auto begin = std::chrono::steady_clock::now();
  while (!done()) {
    const std::chrono::nanoseconds waited = std::chrono::steady_clock::now() - begin;
    TORCH_CHECK_WITH(DistBackendError, waited < timeout, "serry: timed out after ", waited.count() / 1000000, " ms waiting for ", what);
    if (waited > std::chrono::milliseconds(100) && interrupted()) raised();
    std::this_thread::sleep_for(std::min<std::chrono::nanoseconds>(waited / 8, std::chrono::milliseconds(1)));
  }
}

class Staging {
 public:
  // add returns the staging buffer for t. Nothing is copied before load.
  serry_buffer add(const at::Tensor& t, bool read, bool write) {
    TORCH_CHECK(t.layout() == at::kStrided, "serry: tensors with layout ", t.layout(), " are supported only by all_reduce");
    auto options = t.options().device(at::kCPU).memory_format(at::MemoryFormat::Contiguous);
    if (!t.device().is_cpu()) {
      TORCH_CHECK(t.has_storage() && t.device().type() != at::kMeta, "serry: cannot communicate a tensor on the ", t.device(),
                  " device: it has no data");
      const auto current = c10::impl::VirtualGuardImpl(t.device().type()).getStream(t.device());
      TORCH_CHECK(!stream_ || *stream_ == current, "serry: all tensors of an operation must be on the same device, but got ",
                  stream_->device(), " and ", t.device());
      TORCH_CHECK(!capturing(current),
                  "serry: an operation cannot be captured in a CUDA graph, because its data goes through host memory. ",
                  "Use the backend \"cpu:serry,cuda:nccl\" for captured collectives");
      stream_ = current, options = options.pinned_memory(true);
    }
    if (write) at::assert_no_internal_overlap(t);
    const auto& host = copies_.emplace_back(Copy{at::empty(t.sizes(), options), t, read, write}).host;
    return {host.mutable_data_ptr(), host.nbytes()};
  }

  bool empty() const { return copies_.empty(); }
  bool reads() const {
    return std::any_of(copies_.begin(), copies_.end(), [](const Copy& c) { return c.read; });
  }
  bool writes() const {
    return std::any_of(copies_.begin(), copies_.end(), [](const Copy& c) { return c.write; });
  }
  const std::optional<c10::Stream>& stream() const { return stream_; }

  // use_side_stream moves the copies of an asynchronous operation to another stream, behind the work that is on the current one now.
  void use_side_stream() {
    if (!stream_) return;
    const c10::impl::VirtualGuardImpl device(stream_->device_type());
    c10::Event issued(stream_->device_type());
    issued.record(*stream_);
    stream_ = device.getStreamFromGlobalPool(stream_->device());
    issued.block(*stream_);
    for (const auto& c : copies_)
      if (!c.tensor.device().is_cpu()) device.recordDataPtrOnStream(c.tensor.storage().data_ptr(), *stream_);
  }

  // load fills the staging buffers that the operation reads, and returns when they are complete.
  void load(std::chrono::nanoseconds timeout) const {
    copy([](const Copy& c) {
      if (c.read) c.host.copy_(c.tensor, /*non_blocking=*/true);
    });
    if (reads()) synchronize(timeout);
  }

  // keep_beyond is for a receive whose message was shorter than its tensor. It fills the rest of the staging buffer with the tensor's
  // own contents, so that store leaves them as they are.
  void keep_beyond(uint64_t received) const {
    copy([&](const Copy& c) {
      if (received >= c.host.nbytes()) return;
      const auto old = at::empty_like(c.host).copy_(c.tensor);
      std::memcpy(static_cast<char*>(c.host.mutable_data_ptr()) + received, static_cast<const char*>(old.const_data_ptr()) + received,
                  c.host.nbytes() - received);
    });
  }

  // store copies the results to their tensors. On a device it only enqueues the copies.
  void store() const {
    copy([](const Copy& c) {
      if (c.write) c.tensor.copy_(c.host, /*non_blocking=*/true);
    });
  }

  // synchronize waits for the copies that are enqueued on a device.
  void synchronize(std::chrono::nanoseconds timeout) const {
    if (!stream_) return;
    c10::Event copied(stream_->device_type());
    copied.record(*stream_);
    poll_until([&] { return copied.query(); }, timeout, "the device to finish earlier work and copy the operation's tensors");
  }

 private:
  struct Copy {
    at::Tensor host, tensor;
    bool read, write;
  };

  // Copies run below autograd. Like a write through the data pointer, they leave the version counter alone and need no inference mode.
  template <class F> void copy(F f) const {
    const at::AutoDispatchBelowADInplaceOrView below_autograd;
    const c10::OptionalStreamGuard guard(stream_);
    for (const auto& c : copies_) f(c);
  }

  // Older versions of torch cannot tell. There the wait in load fails during a capture.
  template <class Stream> static bool capturing(const Stream& stream) {
    if constexpr (requires { stream.is_capturing(); }) return stream.is_capturing();
    return false;
  }

  c10::SmallVector<Copy, 1> copies_;
  std::optional<c10::Stream> stream_;
};

} // namespace serry
