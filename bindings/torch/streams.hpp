// The adapter's own CUDA streams. None is from torch's pool, whose 32 streams are handed out in turn, also to NCCL and DeepEP. Work on
// one of those could wait behind a kernel that waits for a peer, while that peer waits for this work.
#pragma once

#include "device.hpp"
#include "errors.hpp"

#include <mutex>
#include <unordered_map>

namespace serry {

// new_stream creates a stream that is never destroyed, because torch's allocator may record events on it at any later time.
inline c10::Stream new_stream(c10::Device device) {
  uint64_t handle = 0;
  auto e = SERRY_INIT(serry_error);
  check(lib.gpu_new_stream(device.index(), &handle, &e), e);
  return stream_with_handle(device, handle);
}

// idle_stream returns the device's stream that never waits, for the events of operations that have ended.
inline c10::Stream idle_stream(c10::Device device) {
  static auto& mutex = *new std::mutex;
  static auto& streams = *new std::unordered_map<c10::Device, c10::Stream>;
  const std::lock_guard lock(mutex);
  auto found = streams.find(device);
  if (found == streams.end()) found = streams.emplace(device, new_stream(device)).first;
  return found->second;
}

// SideStream keeps the place in the caller's stream for an operation that starts later, and runs its staging copies. It belongs to that
// operation alone: on a shared one, those copies would wait for the caller's work before the next operation.
//
// Afterwards it is reused only for the same caller's stream, because after a failure it may still be waiting for that.
class SideStream {
 public:
  // The stream waits for the work that is on after now.
  explicit SideStream(c10::Stream after) : after_(after), stream_(take(after)) {
    c10::Event issued(after.device_type());
    issued.record(after);
    issued.block(stream_);
  }
  SideStream(const SideStream&) = delete;
  ~SideStream() {
    const std::lock_guard lock(mutex_);
    unused_.emplace(after_, stream_);
  }

  c10::Stream stream() const { return stream_; }

 private:
  static c10::Stream take(c10::Stream after) {
    std::unique_lock lock(mutex_);
    const auto found = unused_.extract(after);
    lock.unlock();
    return found ? found.mapped() : new_stream(after.device());
  }

  // These are never destroyed, since an operation may end while the process exits.
  static inline auto& mutex_ = *new std::mutex;
  static inline auto& unused_ = *new std::unordered_multimap<c10::Stream, c10::Stream>; // by the caller's stream

  const c10::Stream after_, stream_;
};

} // namespace serry
