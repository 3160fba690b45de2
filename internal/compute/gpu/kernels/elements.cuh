// Conversions, loads and stores of elements, which all kernels share. The kernels give the same bits as package vec, so all floating-point
// arithmetic uses explicit rounding intrinsics, and conversions are written out in integer arithmetic.
//
// The sources are freestanding: scripts/ptx.py compiles each with NVRTC into PTX, which the tests run too.
// The parameter structs and enumerations mirror those in the Go files of this package.
#pragma once

#define SERRY_KERNEL(name, Params) extern "C" __global__ void name(const __grid_constant__ Params p)
#define UNROLL _Pragma("unroll")
#define NO_UNROLL _Pragma("unroll 1")
#define INLINE __device__ __forceinline__

template <class T> INLINE T* global(unsigned long long address) { return static_cast<T*>(__cvta_global_to_generic(address)); }
template <class T> INLINE const T* global_const(unsigned long long address) { return global<const T>(address); }

namespace serry_kernels {

typedef unsigned char u8;
typedef unsigned short u16;
typedef unsigned int u32;
typedef unsigned long long u64;

// ---- Conversions, as in package dtype ----

enum Format : u32 { kUnsigned, kSigned, kTruth, kTopAligned, kFloat, kBF16, kF16, kE4M3, kE5M2 };

constexpr u32 kMagnitude = 0x7fffffff, kInfinity = 0x7f800000, kNaN = 0x7fc00000;

INLINE bool is_nan(u32 f) { return (f & kMagnitude) > kInfinity; }
INLINE u32 add(u32 a, u32 b) { return __float_as_uint(__fadd_rn(__uint_as_float(a), __uint_as_float(b))); }
INLINE u32 mul(u32 a, u32 b) { return __float_as_uint(__fmul_rn(__uint_as_float(a), __uint_as_float(b))); }
INLINE u32 divide(u32 a, u32 b) { return __float_as_uint(__fdiv_rn(__uint_as_float(a), __uint_as_float(b))); }
INLINE u64 add(u64 a, u64 b) { return __double_as_longlong(__dadd_rn(__longlong_as_double(a), __longlong_as_double(b))); }
INLINE u64 mul(u64 a, u64 b) { return __double_as_longlong(__dmul_rn(__longlong_as_double(a), __longlong_as_double(b))); }
INLINE u64 divide(u64 a, u64 b) { return __double_as_longlong(__ddiv_rn(__longlong_as_double(a), __longlong_as_double(b))); }

INLINE u32 from_f16(u32 v) {
  u32 sign = (v & 0x8000) << 16, rest = (v & 0x7fff) << 13;
  return sign | (rest >= 0x0f800000 ? rest | kInfinity : mul(rest, 0x77800000u)); // 2^112 is the difference of the biases
}

INLINE u32 from_e4m3(u32 v) {
  u32 sign = (v & 0x80) << 24, rest = (v & 0x7f) << 20;
  return sign | (rest == 0x07f00000 ? kNaN : mul(rest, 0x7b800000u)); // 2^120
}

// round_small rounds the magnitude of f to nearest even, for a format with so many bits of fraction. lowest is the format's
// least normal number. Adding a power of two whose last place is the result's makes the hardware round.
INLINE u32 round_small(u32 f, u32 fraction, u32 lowest, u32 largest) {
  u32 a = f & kMagnitude, cut = 23 - fraction;
  a = a < largest ? a : largest;
  u32 e = (a & kInfinity) > lowest ? a & kInfinity : lowest, unit = e + (cut << 23);
  return ((e - lowest) >> cut) + add(a, unit) - unit;
}

INLINE u32 to_bf16(u32 f) { return is_nan(f) ? 0x7fc0 : (f + 0x7fff + (f >> 16 & 1)) >> 16; }
INLINE u32 to_f16(u32 f) { return is_nan(f) ? 0x7e00 : (f >> 16 & 0x8000) | round_small(f, 10, 113 << 23, 143 << 23); }
INLINE u32 to_e5m2(u32 f) { return is_nan(f) ? 0x7e : (f >> 24 & 0x80) | round_small(f, 2, 113 << 23, 143 << 23); }
INLINE u32 to_e4m3(u32 f) { return is_nan(f) ? 0x7f : (f >> 24 & 0x80) | round_small(f, 3, 121 << 23, 0x43e00000); }

// decode turns the bits of an element of so many bytes into the word that is computed with.
template <class W> INLINE W decode(W v, u32 format, u32 size) {
  const u32 spare = 8 * (u32)sizeof(W) - 8 * size;
  switch (format) {
    case kSigned: {
      W sign = (W)1 << (8 * size - 1);
      return (v ^ sign) - sign;
    }
    case kTruth: return v != 0;
    case kTopAligned: return v << spare;
  }
  if (sizeof(W) == 4) {
    switch (format) {
      case kBF16: return v << 16;
      case kF16: return from_f16((u32)v);
      case kE4M3: return from_e4m3((u32)v);
      case kE5M2: return from_f16((u32)v << 8);
    }
  }
  return v;
}

// encode is the way back. Only the element's bytes of the result count.
INLINE u32 encode(u32 v, u32 format, u32 size) {
  switch (format) {
    case kTopAligned: return v >> (32 - 8 * size);
    case kFloat: return is_nan(v) ? kNaN : v;
    case kBF16: return to_bf16(v);
    case kF16: return to_f16(v);
    case kE4M3: return to_e4m3(v);
    case kE5M2: return to_e5m2(v);
  }
  return v;
}

INLINE u64 encode(u64 v, u32 format, u32) { return format == kFloat && v << 1 > 0x7ffull << 53 ? 0x7ff8ull << 48 : v; }

// ---- Loads and stores of N consecutive elements ----

template <class T, int N> struct alignas(sizeof(T) * N < 16 ? sizeof(T) * N : 16) Vector { T v[N]; };

template <class T, class W, int N> INLINE void load_as(W (&out)[N], u64 address, u32 count) {
  if (count == N && address % alignof(Vector<T, N>) == 0) {
    Vector<T, N> x = *global_const<Vector<T, N>>(address);
    UNROLL for (int i = 0; i < N; i++) out[i] = (W)x.v[i];
  } else {
    UNROLL for (int i = 0; i < N; i++) out[i] = (u32)i < count ? (W)*global_const<T>(address + i * sizeof(T)) : 0;
  }
}

template <class T, class W, int N> INLINE void store_as(u64 address, const W (&in)[N], u32 count) {
  if (count == N && address % alignof(Vector<T, N>) == 0) {
    Vector<T, N> x;
    UNROLL for (int i = 0; i < N; i++) x.v[i] = (T)in[i];
    *global<Vector<T, N>>(address) = x;
  } else {
    UNROLL for (int i = 0; i < N; i++) {
      if ((u32)i < count) *global<T>(address + i * sizeof(T)) = (T)in[i];
    }
  }
}

// load reads and decodes count elements, at most N. The other words are zero.
template <class W, int N> INLINE void load(W (&out)[N], u64 address, u32 count, u32 format, u32 size) {
  if (size == sizeof(W)) {
    load_as<W>(out, address, count);
  } else if (size == 1) {
    load_as<u8>(out, address, count);
  } else if (size == 2 || sizeof(W) == 4) {
    load_as<u16>(out, address, count);
  } else {
    load_as<u32>(out, address, count);
  }
  UNROLL for (int i = 0; i < N; i++) out[i] = decode(out[i], format, size);
}

template <class W, int N> INLINE void store(u64 address, W (&in)[N], u32 count, u32 format, u32 size) {
  UNROLL for (int i = 0; i < N; i++) in[i] = encode(in[i], format, size);
  if (size == sizeof(W)) {
    store_as<W>(address, in, count);
  } else if (size == 1) {
    store_as<u8>(address, in, count);
  } else if (size == 2 || sizeof(W) == 4) {
    store_as<u16>(address, in, count);
  } else {
    store_as<u32>(address, in, count);
  }
}

// Packed is 16 bytes of elements, as one load gives them.
typedef Vector<u32, 4> Packed;

// shift_in drops the first element of x, and appends another. T has 2 or 4 bytes.
template <class T> INLINE void shift_in(Packed& x, u32 element) {
  UNROLL for (int i = 0; i < 4; i++) {
    const u32 next = i < 3 ? x.v[i + 1] : element;
    x.v[i] = sizeof(T) == 4 ? next : x.v[i] >> 16 | next << 16;
  }
}

// load_together reads up to 16 bytes of elements from each of several addresses. The rest is zero. Unless one of them needs narrow
// loads, no branch separates the loads, so they are all in flight at once.
template <class T, int K> INLINE void load_together(Packed (&out)[K], const u64 (&address)[K], const u32 (&count)[K]) {
  u32 narrow = 0;
  UNROLL for (int j = 0; j < K; j++) narrow |= ((u32)address[j] | count[j] * (u32)sizeof(T)) % 16, out[j] = {};
  if (narrow) {
    NO_UNROLL for (u32 i = 0; i < 16 / sizeof(T); i++) {
      UNROLL for (int j = 0; j < K; j++) shift_in<T>(out[j], i < count[j] ? *global_const<T>(address[j] + i * sizeof(T)) : 0);
    }
  } else {
    UNROLL for (int j = 0; j < K; j++) {
      if (count[j]) out[j] = *global_const<Packed>(address[j]);
    }
  }
}

// part_of returns how many of the N elements that start at the index at lie before end.
template <u32 N, class I> INLINE u32 part_of(I at, I end) { return at >= end ? 0 : end - at < N ? (u32)(end - at) : N; }

// unpack decodes all elements of a Packed into f32.
template <u32 kFormat, int N> INLINE void unpack(u32 (&out)[N], const Packed& x) {
  UNROLL for (int i = 0; i < N; i++) {
    const u32 word = x.v[i * 4 / N];
    out[i] = kFormat == kFloat ? word : decode(i % 2 ? word >> 16 : word & 0xffff, kFormat, 2);
  }
}

// quantize casts 8 elements to e4m3 and returns their scale, which the 128 elements of half a warp share.
INLINE u32 quantize(u32 (&v)[8], bool power_of_two) {
  u32 amax = 0x38d1b717; // 1e-4
  UNROLL for (int i = 0; i < 8; i++) amax = (v[i] & kMagnitude) > amax ? v[i] & kMagnitude : amax;
  UNROLL for (int lanes = 8; lanes > 0; lanes /= 2) {
    u32 other = __shfl_xor_sync(0xffffffff, amax, lanes);
    amax = other > amax ? other : amax;
  }
  const u32 largest = 0x43e00000, one = 0x3f800000; // 448 and 1
  u32 scale = divide(amax, largest);
  if (power_of_two) scale = (scale + 0x7fffff) & ~0x7fffffu;
  u32 factor = power_of_two ? divide(one, scale) : divide(largest, amax);
  if (is_nan(amax)) factor = scale = kNaN;
  UNROLL for (int i = 0; i < 8; i++) v[i] = to_e4m3(mul(v[i], factor));
  return scale;
}

} // namespace serry_kernels
