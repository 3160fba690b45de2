// What running kernels share with the rest of the test driver: the page table of device memory, and the current thread.
#pragma once

#include <cstddef>
#include <cstdint>

#pragma GCC visibility push(hidden)
namespace sim {

// Device addresses lie in an arena that the host cannot access. Their bytes are kArena further up.
constexpr uint64_t kArena = 1ull << 37, kPage = 2 << 20;

struct Page {
  uint64_t start, end; // the valid bytes of the mapping that this page is in
  uint32_t readers, writers; // one bit for each physical GPU
};

struct Index {
  unsigned x, y, z;
};

struct Kernel {
  Kernel(const char* name, size_t size, void (*run)(const void*), bool warps, bool waits = false);
  const char* name;
  size_t size; // of its parameter
  void (*run)(const void*);
  bool warps; // its threads talk to each other, so they run as fibers
  bool waits; // it may wait for other kernels, so it lets other streams run while it sleeps
};

inline uint64_t arena;
inline Page pages[kArena / kPage];
inline uint32_t running_gpu; // the bit of the GPU that runs the current kernel

// outside handles an access that the page table does not allow: it is to pinned host memory, or the kernel faults.
void* outside(uint64_t address, size_t size, size_t alignment, bool write);
uint64_t nanoseconds();
[[noreturn]] void trap();

// exchange returns the values of all threads of the warp, which must all call it.
const unsigned* exchange(unsigned mask, unsigned value);
void barrier();
// declare_shared returns the address of a kernel's only shared variable, and shared checks an access to it.
uint64_t declare_shared(size_t size);
void* shared(uint64_t address, size_t size, bool write);

// In a kernel that waits, give_way lets the other warps run, and suspend the other streams too. dawdle sometimes suspends, which widens
// the races between processes.
void give_way();
void suspend();
void dawdle();

// The detector of races is told of accesses and of their ordering while it is on. A strong access is atomic.
namespace races {
inline bool on;
void access(uint64_t address, size_t size, bool write, bool strong);
void observe(uint64_t address, bool acquire);
void publish(uint64_t address, bool keeps_earlier);
void fence();
void warp_barrier();
} // namespace races

template <class T, bool write, bool strong = false> inline T* translate(uint64_t address) {
  if (races::on) [[unlikely]]
    races::access(address, sizeof(T), write, strong);
  if (uint64_t offset = address - arena; offset < kArena && address % alignof(T) == 0) [[likely]] {
    const Page& p = pages[offset / kPage];
    if (address >= p.start && address + sizeof(T) <= p.end && (write ? p.writers : p.readers) & running_gpu) [[likely]]
      return reinterpret_cast<T*>(address + kArena);
  }
  return static_cast<T*>(outside(address, sizeof(T), alignof(T), write));
}

} // namespace sim

inline sim::Index threadIdx, blockIdx, blockDim, gridDim;
#pragma GCC visibility pop
