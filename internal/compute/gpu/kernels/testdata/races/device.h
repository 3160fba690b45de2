// Takes the place of the test driver's device.h, so that step.cpp sees every access of the shipped PTX.
#pragma once
#include <cstddef>
#include <cstdint>

namespace sim {
struct Index {
  unsigned x, y, z;
};
struct Kernel {
  Kernel(const char* name, size_t size, void (*run)(const void*), bool warps, bool waits);
};
inline bool watching;
inline uint64_t fences;
void note(uint64_t address, unsigned size, bool write, bool strong);
unsigned shuffle_xor(unsigned mask, unsigned value, int lane_mask);
inline uint64_t nanoseconds() { return 0; }
inline void trap() { __builtin_trap(); }
inline void suspend() {}
inline void dawdle() {}
template <class T, bool write> inline T* translate(uint64_t address) {
  if (watching) note(address, sizeof(T), write, __is_same(T, volatile uint64_t));
  return reinterpret_cast<T*>(address);
}
} // namespace sim
inline sim::Index threadIdx, blockIdx, blockDim, gridDim;
#define __atomic_thread_fence(order) (void)(sim::fences += threadIdx.x % 32 == 0)
