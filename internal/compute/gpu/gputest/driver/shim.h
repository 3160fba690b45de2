// The part of CUDA C++ that serry's kernels use, for the host. It is included before their source.
#pragma once

#include "device.h"

#define __device__
#define __forceinline__ inline

#define SIM_KERNEL(name, Params, warps)                                                           \
  static_assert(sizeof(Params) <= 4096);                                                          \
  static void name(const Params& p);                                                              \
  static sim::Kernel name##_entry(                                                                \
      #name, sizeof(Params), [](const void* p) { name(*static_cast<const Params*>(p)); }, warps); \
  static void name(const Params& p)
#define SERRY_KERNEL(name, Params) SIM_KERNEL(name, Params, false)
#define SERRY_WARP_KERNEL(name, Params) SIM_KERNEL(name, Params, true)

template <class T> inline T* global(unsigned long long address) { return sim::translate<T, true>(address); }
template <class T> inline const T* global_const(unsigned long long address) { return sim::translate<T, false>(address); }

inline unsigned __float_as_uint(float f) { return __builtin_bit_cast(unsigned, f); }
inline float __uint_as_float(unsigned u) { return __builtin_bit_cast(float, u); }
inline long long __double_as_longlong(double d) { return __builtin_bit_cast(long long, d); }
inline double __longlong_as_double(long long i) { return __builtin_bit_cast(double, i); }
inline int __clz(int x) { return x ? __builtin_clz(x) : 32; }
inline unsigned __shfl_xor_sync(unsigned mask, unsigned value, int lane_mask) { return sim::shuffle_xor(mask, value, lane_mask); }

// A GPU's single-precision arithmetic returns one NaN, whatever the operands were.
inline float gpu_nan(float f) { return f != f ? __uint_as_float(0x7fffffff) : f; }
inline float __fadd_rn(float a, float b) { return gpu_nan(a + b); }
inline float __fmul_rn(float a, float b) { return gpu_nan(a * b); }
inline float __fdiv_rn(float a, float b) { return gpu_nan(a / b); }
inline float __double2float_rn(double d) { return gpu_nan(static_cast<float>(d)); }
inline double __dadd_rn(double a, double b) { return a + b; }
inline double __dmul_rn(double a, double b) { return a * b; }
inline double __ddiv_rn(double a, double b) { return a / b; }
