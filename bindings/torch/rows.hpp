// Host tensors whose memory is not torch's: the library's rows, and sums that are reused.
#pragma once

#include "library.hpp"

#include <ATen/ATen.h>

#include <cstring>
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

// move_to_private_memory gives a tensor and its views a copy of their memory, which a slow rank is still reading. With counts, the tensor
// is [blocks, rows, width], and its padding is not copied. The old memory stays allocated, in case the program has kept its address.
inline void move_to_private_memory(const at::Tensor& t, const at::Tensor& counts) {
  const auto copy = at::empty_like(t);
  const int64_t blocks = counts.defined() ? t.size(0) : 1, block_bytes = t.nbytes() / blocks;
  for (int64_t i = 0; i < blocks; i++)
    std::memcpy(static_cast<char*>(copy.data_ptr()) + i * block_bytes, static_cast<char*>(t.data_ptr()) + i * block_bytes,
                counts.defined() ? counts.data_ptr<int32_t>()[i] * t.size(2) * t.itemsize() : block_bytes);
  const auto old = std::make_shared<c10::DataPtr>();
  *old = t.storage().set_data_ptr(c10::InefficientStdFunctionContext::makeDataPtr(
      copy.data_ptr(), [copy, old](void*) {}, at::kCPU));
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
