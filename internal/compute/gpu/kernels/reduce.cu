// Reduction in the fixed tree order. No kernel in this file waits for anything.
#include "elements.cuh"

namespace serry_kernels {

enum Operator : u32 { kAddFloat, kMulFloat, kMaxFloat, kMinFloat, kAdd, kMul, kMax, kMin, kAnd, kOr, kXor };
enum Final : u32 { kNothing, kMulByFloat, kDivByFloat, kDivBySigned, kDivByUnsigned };

constexpr int kMaxSources = 256;
constexpr int kStackDepth = 10; // log2 of the most ranks

struct ReduceParams {
  u64 dst, elements;
  u64 limit; // kMaxFloat, kMinFloat: larger magnitudes are NaN. kMax, kMin: the sign bit of a signed type, else 0
  u64 operand; // of the final step
  u32 in_format, in_size, out_format, out_size, op, final, count, padding;
  u64 sources[kMaxSources];
  u8 depths[kMaxSources]; // the place on the stack of each source, once it has absorbed those above that place
};

template <class W> INLINE W apply(W a, W b, u32 op, W limit) {
  const W sign = (W)1 << (8 * sizeof(W) - 1);
  switch (op) {
    case kAddFloat: return add(a, b);
    case kMulFloat: return mul(a, b);
    case kMaxFloat:
    case kMinFloat:
      if ((a & ~sign) > limit) return a;
      if ((b & ~sign) > limit) return b;
      return ((a & sign ? ~a : a | sign) > (b & sign ? ~b : b | sign)) == (op == kMaxFloat) ? a : b;
    case kAdd: return a + b;
    case kMul: return a * b;
    case kMax:
    case kMin: return ((a ^ limit) > (b ^ limit)) == (op == kMax) ? a : b;
    case kAnd: return a & b;
    case kOr: return a | b;
  }
  return a ^ b;
}

template <class W> INLINE W conclude(W v, u32 final, W operand) {
  if (final == kMulByFloat) return mul(v, operand);
  if (final == kDivByFloat) return divide(v, operand);
  if (sizeof(W) == 8 && final != kNothing) {
    bool negative = final == kDivBySigned && (long long)v < 0;
    W quotient = (negative ? 0 - v : v) / operand;
    return negative ? 0 - quotient : quotient;
  }
  return v;
}

// The stack is indexed by constants only, so that it stays in registers.
template <class W, int N> INLINE void reduce(const ReduceParams& p) {
  const u64 step = (u64)gridDim.x * blockDim.x * N;
  NO_UNROLL for (u64 at = ((u64)blockIdx.x * blockDim.x + threadIdx.x) * N; at < p.elements; at += step) {
    const u32 count = p.elements - at < N ? (u32)(p.elements - at) : N;
    W stack[kStackDepth][N] = {}, v[N] = {};
    int top = 0;
    NO_UNROLL for (u32 s = 0; s < p.count; s++) {
      load(v, p.sources[s] + at * p.in_size, count, p.in_format, p.in_size);
      const int depth = p.depths[s];
      NO_UNROLL for (; top > depth; top--) {
        W left[N] = {};
        UNROLL for (int d = 0; d < kStackDepth; d++) {
          const W mask = 0 - (W)(d == top - 1);
          UNROLL for (int i = 0; i < N; i++) left[i] |= stack[d][i] & mask;
        }
        UNROLL for (int i = 0; i < N; i++) v[i] = apply(left[i], v[i], p.op, (W)p.limit);
      }
      UNROLL for (int d = 0; d < kStackDepth; d++) { UNROLL for (int i = 0; i < N; i++) stack[d][i] = d == depth ? v[i] : stack[d][i]; }
      top++;
    }
    UNROLL for (int i = 0; i < N; i++) v[i] = conclude(v[i], p.final, (W)p.operand);
    store(p.dst + at * p.out_size, v, count, p.out_format, p.out_size);
  }
}

// sum_tree is reduce for the common case: a sum of bf16 or f32 in a shallow tree. Its types are constants, a thread loads 16 bytes from
// each source, and the loads of kSourcesAhead sources are in flight together.
constexpr int kShallowDepth = 4, kSourcesAhead = 4;

template <class In, u32 kIn, u32 kOut> INLINE void sum_tree(const ReduceParams& p) {
  constexpr int N = 16 / sizeof(In);
  constexpr u32 kOutSize = kOut == kBF16 ? 2 : 4;
  const u64 step = (u64)gridDim.x * blockDim.x * N;
  NO_UNROLL for (u64 at = ((u64)blockIdx.x * blockDim.x + threadIdx.x) * N; at < p.elements; at += step) {
    const u32 count = p.elements - at < N ? (u32)(p.elements - at) : N;
    u32 stack[kShallowDepth][N] = {}, v[N] = {};
    Packed ahead[kSourcesAhead] = {};
    int top = 0;
    NO_UNROLL for (u32 s = 0; s < p.count; s++) {
      if (s % kSourcesAhead == 0) {
        u64 addresses[kSourcesAhead];
        u32 counts[kSourcesAhead];
        UNROLL for (int j = 0; j < kSourcesAhead; j++) {
          addresses[j] = p.sources[s + j < p.count ? s + j : s] + at * sizeof(In);
          counts[j] = s + j < p.count ? count : 0;
        }
        load_together<In>(ahead, addresses, counts);
      }
      unpack<kIn>(v, ahead[0]);
      UNROLL for (int j = 1; j < kSourcesAhead; j++) ahead[j - 1] = ahead[j];
      const int depth = p.depths[s];
      UNROLL for (int d = kShallowDepth - 1; d >= 0; d--) {
        if (d >= depth && d < top) {
          UNROLL for (int i = 0; i < N; i++) v[i] = add(stack[d][i], v[i]);
        }
        UNROLL for (int i = 0; i < N; i++) stack[d][i] = d == depth ? v[i] : stack[d][i];
      }
      top = depth + 1;
    }
    if (p.final != kNothing) {
      UNROLL for (int i = 0; i < N; i++) v[i] = conclude(v[i], p.final, (u32)p.operand);
    }
    store(p.dst + at * kOutSize, v, count, kOut, kOutSize);
  }
}

SERRY_KERNEL(serry_reduce32, ReduceParams) { reduce<u32, 4>(p); }

SERRY_KERNEL(serry_sum_bf16, ReduceParams) {
  if (p.out_format == kBF16) sum_tree<u16, kBF16, kBF16>(p);
  else sum_tree<u16, kBF16, kFloat>(p);
}

SERRY_KERNEL(serry_sum_f32, ReduceParams) {
  if (p.out_format == kBF16) sum_tree<u32, kFloat, kBF16>(p);
  else sum_tree<u32, kFloat, kFloat>(p);
}

SERRY_KERNEL(serry_reduce64, ReduceParams) { reduce<u64, 2>(p); }

} // namespace serry_kernels
