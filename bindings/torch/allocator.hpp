// Lends torch's GPU memory to the library. torch keeps what the program has freed, so the driver alone may have none left for serry.
#pragma once

#include "work.hpp"

#include <c10/core/CachingDeviceAllocator.h>
#include <c10/core/DeviceGuard.h>

#include <mutex>
#include <unordered_map>

namespace serry {

// LentMemory holds the library's reference to each storage that it has taken. Tensors over a storage keep it beyond that.
class LentMemory {
 public:
  // allocator returns the argument of serry_ep_set_allocator.
  static const serry_gpu_allocator* allocator() {
    static const serry_gpu_allocator functions = {sizeof functions, 0, alloc, free};
    return &functions;
  }

  // tensor returns an ordinary tensor, which record_stream protects, over an allocation that the library still holds.
  static at::Tensor tensor(const void* address, at::ScalarType dtype, at::IntArrayRef shape) {
    std::unique_lock lock(mutex_);
    const auto found = find(const_cast<void*>(address), /*resized=*/false);
    TORCH_CHECK(found != storages_.end(), "serry: the rows of this step have been released");
    const c10::Storage storage = found->second;
    lock.unlock();
    return at::empty({0}, at::TensorOptions(dtype).device(storage.device())).set_(storage, 0, shape);
  }

 private:
  using Storages = std::unordered_multimap<void*, c10::Storage>;

  // find returns a storage that was lent at an address. There may be several: the program can resize one while the library holds it,
  // and torch then reuses the address.
  static Storages::iterator find(void* address, bool resized) {
    for (auto [entry, end] = storages_.equal_range(address); entry != end; ++entry)
      if ((entry->second.data() != address) == resized) return entry;
    return storages_.end();
  }

  static void* alloc(int32_t index, uint64_t bytes, uint64_t stream) noexcept try {
    const Callback here;
    if (!here) return nullptr;
    const c10::StreamGuard guard(stream_with_handle({c10::kCUDA, static_cast<c10::DeviceIndex>(index)}, stream));
    const c10::Storage storage(c10::Storage::use_byte_size_t(), bytes, c10::GetAllocator(c10::kCUDA), /*resizable=*/true);
    const std::lock_guard lock(mutex_);
    return storages_.emplace(storage.mutable_data(), storage)->first;
  } catch (...) { // the step reports the lack of memory
    return nullptr;
  }

  static void free(void* memory) noexcept {
    const Callback here;
    if (!here) return;
    std::unique_lock lock(mutex_);
    auto found = find(memory, /*resized=*/true);
    if (found == storages_.end()) found = find(memory, /*resized=*/false);
    const auto dropped = storages_.extract(found);
    lock.unlock(); // dropping a storage may take the GIL
  }

  // These are never destroyed, since torch's allocator may be gone by then.
  static inline auto& mutex_ = *new std::mutex;
  static inline auto& storages_ = *new Storages;
};

// empty_cache is torch.cuda.empty_cache for serry_gpu_on_exhaustion. It waits for all work on the GPU.
inline void empty_cache(int32_t index) noexcept try {
  const Callback here;
  if (!here) return;
  auto* allocator = c10::getDeviceAllocator(c10::kCUDA);
  if (!allocator->initialized()) return;
  const c10::DeviceGuard guard({c10::kCUDA, static_cast<c10::DeviceIndex>(index)});
  allocator->emptyCache();
} catch (...) { // torch has no CUDA, or is capturing a graph; the operation reports the lack of memory
}

} // namespace serry
