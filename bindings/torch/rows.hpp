// Host tensors whose memory is not torch's: the library's rows, and sums that are reused.
#pragma once

#include "library.hpp"

#include <ATen/ATen.h>

#include <deque>
#include <memory>
#include <mutex>

namespace serry {

// view returns a tensor that keeps owner alive. Its storage can be resized like any other, which lets go of owner.
inline at::Tensor view(const void* address, at::ScalarType type, at::IntArrayRef shape, std::shared_ptr<void> owner) {
  auto t = at::from_blob(
      const_cast<void*>(address), shape, [owner = std::move(owner)](void*) {}, at::device(at::kCPU).dtype(type));
  auto* storage = t.storage().unsafeGetStorageImpl();
  storage->set_allocator(c10::GetAllocator(at::kCPU));
  storage->set_resizable(true);
  return t;
}

// take_over returns the owner of the library's memory behind a handle, which may be 0.
inline std::shared_ptr<void> take_over(serry_ep_memory& memory) {
  if (!memory) return nullptr;
  return {&lib, [kept = std::exchange(memory, 0)](void*) { lib.ep_free_rows(kept); }};
}

// SumMemory reuses the memory of sums that the program has dropped. With at::empty, large sums wander through the heap, so that a
// step writes to memory that is not cached or not even mapped.
class SumMemory : public std::enable_shared_from_this<SumMemory> {
 public:
  at::Tensor empty(at::IntArrayRef shape, const at::TensorOptions& options) {
    const int64_t need = c10::multiply_integers(shape) * options.dtype().itemsize();
    if (need < Least || need > Most || !options.device().is_cpu()) return at::empty(shape, options);
    std::unique_lock lock(mutex_);
    auto block = spare_.empty() ? at::Tensor() : std::move(spare_.back());
    if (block.defined()) spare_.pop_back();
    lock.unlock();
    if (!block.defined() || block.numel() < need || block.numel() > 2 * need) block = at::empty({need}, options.dtype(at::kByte));
    const auto give_back = [block, weak = weak_from_this()](void*) {
      const auto pool = weak.lock();
      if (!pool) return;
      const std::lock_guard lock(pool->mutex_);
      pool->spare_.push_back(block);
      if (pool->spare_.size() > 2) pool->spare_.pop_front();
    };
    return view(block.data_ptr(), options.dtype().toScalarType(), shape, {block.data_ptr(), give_back});
  }

 private:
  // Below the one, malloc reuses memory well. Above the other, memory that is kept would matter more than its page faults.
  static constexpr int64_t Least = 128 << 10, Most = 64 << 20;

  std::mutex mutex_;
  std::deque<at::Tensor> spare_;
};

} // namespace serry
