// Staging holds the dense copies through which an operation reads and writes tensors that the library cannot use in place: strided,
// conjugated and negated views. Each copy is on the device of its tensor.
#pragma once

#include "device.hpp"
#include "errors.hpp"

#include <ATen/ATen.h>
#include <ATen/MemoryOverlap.h>
#include <c10/core/StreamGuard.h>
#include <c10/util/SmallVector.h>

#include <algorithm>
#include <chrono>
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
    if (write) at::assert_no_internal_overlap(t);
    const auto options = t.options().memory_format(at::MemoryFormat::Contiguous);
    const auto& dense = copies_.emplace_back(Copy{at::empty(t.sizes(), options), t, read, write}).dense;
    return {dense.mutable_data_ptr(), dense.nbytes()};
  }

  bool empty() const { return copies_.empty(); }
  bool reads() const {
    return std::any_of(copies_.begin(), copies_.end(), [](const Copy& c) { return c.read; });
  }
  bool writes() const {
    return std::any_of(copies_.begin(), copies_.end(), [](const Copy& c) { return c.write; });
  }

  // copy_on moves the copies from the current stream to another one.
  void copy_on(c10::Stream stream) {
    stream_ = stream;
    for (const auto& c : copies_) record_stream(c.dense, stream);
  }

  // load fills the staging buffers that the operation reads. On a GPU it only enqueues the copies, as do keep_beyond and store.
  void load() const {
    copy([](const Copy& c) {
      if (c.read) c.dense.copy_(c.tensor);
    });
  }

  // keep_beyond is for a receive whose message was shorter than its tensor. It fills the rest of the staging buffer with the tensor's
  // own contents, so that store leaves them as they are.
  void keep_beyond(uint64_t received) const {
    copy([&](const Copy& c) {
      if (received >= c.dense.nbytes()) return;
      const auto rest = [&](const at::Tensor& t) { return t.view(-1).view(at::kByte).slice(0, static_cast<int64_t>(received)); };
      rest(c.dense).copy_(rest(at::empty_like(c.dense).copy_(c.tensor)));
    });
  }

  // store copies the results to their tensors.
  void store() const {
    copy([](const Copy& c) {
      if (c.write) c.tensor.copy_(c.dense);
    });
  }

  // synchronize waits for what store has enqueued on the stream of copy_on.
  void synchronize(std::chrono::nanoseconds timeout) const {
    if (!stream_ || !writes()) return;
    c10::Event copied(stream_->device_type());
    copied.record(*stream_);
    poll_until([&] { return copied.query(); }, timeout, "the GPU to copy the operation's results to their tensors");
  }

 private:
  struct Copy {
    at::Tensor dense, tensor;
    bool read, write;
  };

  // Copies run below autograd. Like a write through the data pointer, they leave the version counter alone and need no inference mode.
  template <class F> void copy(F f) const {
    if (empty()) return;
    const at::AutoDispatchBelowADInplaceOrView below_autograd;
    const c10::OptionalStreamGuard guard(stream_);
    for (const auto& c : copies_) f(c);
  }

  c10::SmallVector<Copy, 1> copies_;
  std::optional<c10::Stream> stream_;
};

} // namespace serry
