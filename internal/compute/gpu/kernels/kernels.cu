// The GPU kernels. They give the same bits as package vec, so all floating-point arithmetic uses explicit rounding intrinsics, and
// conversions are written out in integer arithmetic. No kernel in this file waits for anything.
//
// The source is freestanding: scripts/ptx.py compiles it with NVRTC into kernels.ptx, which the tests run too.
// The parameter structs and enumerations mirror those in the Go files of this package.

#include "elements.cuh"

namespace serry_kernels {

// ---- Reduction in the fixed tree order ----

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
// each source, and the next load is under way while it adds.
constexpr int kShallowDepth = 4;

template <class In, u32 kIn, u32 kOut> INLINE void sum_tree(const ReduceParams& p) {
  constexpr int N = 16 / sizeof(In);
  constexpr u32 kOutSize = kOut == kBF16 ? 2 : 4;
  const u64 step = (u64)gridDim.x * blockDim.x * N;
  NO_UNROLL for (u64 at = ((u64)blockIdx.x * blockDim.x + threadIdx.x) * N; at < p.elements; at += step) {
    const u32 count = p.elements - at < N ? (u32)(p.elements - at) : N;
    u32 stack[kShallowDepth][N] = {}, v[N] = {};
    Packed next = load_packed<In>(p.sources[0] + at * sizeof(In), count);
    int top = 0;
    NO_UNROLL for (u32 s = 0; s < p.count; s++) {
      unpack<kIn>(v, next);
      if (s + 1 < p.count) next = load_packed<In>(p.sources[s + 1] + at * sizeof(In), count);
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

// ---- Rows of expert parallelism ----

constexpr int kMaxColumns = 10;

// Column is one tensor of the rows that move. Row i of a side starts at address + i * stride.
struct Column {
  u64 src, src_stride, dst, dst_stride, bytes;
  u64 block_rows; // if not 0, the destination consists of column-major blocks of so many rows, with elements of 4 bytes
};

// Move m takes row from[m] to the rows to[ends[m-1]] ... to[ends[m] - 1]. If the addresses are 0, it takes row m to row m.
struct RowsParams {
  u64 from, to, ends; // addresses of u64, u64 and u32 arrays
  u32 moves, columns;
  u32 hidden, format, size, power_of_two; // of the cast, whose columns are the first two: values and scales
  Column column[kMaxColumns];
};

struct Move {
  u64 from;
  u32 first, end;
};

INLINE Move move_of(const RowsParams& p, u32 m) {
  if (!p.from) return {m, m, m + 1};
  return {*global_const<u64>(p.from + 8ull * m), m ? *global_const<u32>(p.ends + 4ull * (m - 1)) : 0,
          *global_const<u32>(p.ends + 4ull * m)};
}

INLINE u64 row_to(const RowsParams& p, u32 i) { return p.to ? *global_const<u64>(p.to + 8ull * i) : i; }

INLINE u64 destination(const RowsParams& p, const Column& c, u32 i) { return c.dst + row_to(p, i) * c.dst_stride; }

// transpose_row has the threads of a block copy one row into a column-major destination, one element each at a time.
INLINE void transpose_row(const RowsParams& p, const Column& c, const Move& m) {
  NO_UNROLL for (u64 at = 4ull * threadIdx.x; at < c.bytes; at += 4ull * blockDim.x) {
    const u32 element = *global_const<u32>(c.src + m.from * c.src_stride + at);
    NO_UNROLL for (u32 i = m.first; i < m.end; i++) {
      const u32 row = (u32)row_to(p, i), within = row % (u32)c.block_rows;
      *global<u32>(c.dst + (row - within) * c.dst_stride + at * c.block_rows + 4ull * within) = element;
    }
  }
}

// copy_columns has the threads of a block copy one row, 16 bytes each at a time.
INLINE void copy_columns(const RowsParams& p, const Move& m, u32 first_column) {
  NO_UNROLL for (u32 k = first_column; k < p.columns; k++) {
    const Column& c = p.column[k];
    if (c.block_rows) {
      transpose_row(p, c, m);
      continue;
    }
    NO_UNROLL for (u64 at = 16ull * threadIdx.x; at < c.bytes; at += 16ull * blockDim.x) {
      const u64 src = c.src + m.from * c.src_stride + at;
      const u32 n = c.bytes - at < 16 ? (u32)(c.bytes - at) : 16;
      const bool whole = n == 16 && src % 16 == 0;
      Packed chunk = {};
      if (whole) chunk = *global_const<Packed>(src);
      NO_UNROLL for (u32 i = m.first; i < m.end; i++) {
        const u64 dst = destination(p, c, i) + at;
        if (whole && dst % 16 == 0) {
          *global<Packed>(dst) = chunk;
        } else {
          NO_UNROLL for (u32 b = 0; b < n; b++) * global<u8>(dst + b) = *global_const<u8>(src + b);
        }
      }
    }
  }
}

// cast_row is vec.QuantizeFP8. A thread has 8 elements, so half a warp has the 128 that share a scale.
template <u32 kFormat> INLINE void cast_row(const RowsParams& p, const Move& m) {
  constexpr u32 kSize = kFormat == kFloat ? 4 : 2;
  const Column &values = p.column[0], &scales = p.column[1];
  NO_UNROLL for (u32 at = 8 * threadIdx.x; (at & ~255u) < p.hidden; at += 8 * blockDim.x) {
    const u32 count = at >= p.hidden ? 0 : p.hidden - at < 8 ? p.hidden - at : 8;
    u32 v[8];
    load(v, values.src + m.from * values.src_stride + (u64)at * kSize, count, kFormat, kSize);
    const u32 scale = quantize(v, p.power_of_two);
    NO_UNROLL for (u32 i = m.first; count > 0 && i < m.end; i++) {
      store_as<u8>(destination(p, values, i) + at, v, count);
      if (at % 128 == 0) *global<u32>(destination(p, scales, i) + at / 32) = scale;
    }
  }
}

// Token t is the sum of the terms ends[t-1] ... ends[t] - 1.
struct SumParams {
  u64 dst, rows, weights, ends; // the last three: addresses of u64, f32 and u32 arrays
  u32 tokens, hidden, format, size;
  u64 table; // if not 0, the address of f32 weights, and the array weights has indexes into it; the largest index means 1
};

INLINE u32 weight_of(const SumParams& p, u32 k) {
  const u32 entry = *global_const<u32>(p.weights + 4ull * k);
  return !p.table ? entry : entry == ~0u ? 0x3f800000 : *global_const<u32>(p.table + 4ull * entry);
}

// sum_tokens is vec.WeightedSum. A block has 16 bytes of one token for each thread, so a single token spreads over several blocks. The
// loads of kAhead terms are under way together.
template <class T, u32 kFormat> INLINE void sum_tokens(const SumParams& p) {
  constexpr u32 N = 16 / sizeof(T), kAhead = 4;
  const u32 parts = (p.hidden + N * blockDim.x - 1) / (N * blockDim.x);
  NO_UNROLL for (u64 block = blockIdx.x; block < (u64)p.tokens * parts; block += gridDim.x) {
    const u32 t = (u32)(block / parts), at = ((u32)(block % parts) * blockDim.x + threadIdx.x) * N;
    if (at >= p.hidden) continue;
    const u32 first = t ? *global_const<u32>(p.ends + 4ull * (t - 1)) : 0, end = *global_const<u32>(p.ends + 4ull * t);
    const u32 count = p.hidden - at < N ? p.hidden - at : N;
    u32 sum[N] = {}, v[N];
    NO_UNROLL for (u32 k = first; k < end; k += kAhead) {
      Packed rows[kAhead] = {};
      u32 weights[kAhead] = {};
      UNROLL for (u32 j = 0; j < kAhead; j++) {
        if (k + j >= end) continue;
        rows[j] = load_packed<T>(*global_const<u64>(p.rows + 8ull * (k + j)) + (u64)at * sizeof(T), count);
        weights[j] = weight_of(p, k + j);
      }
      UNROLL for (u32 j = 0; j < kAhead; j++) {
        if (k + j >= end) continue;
        unpack<kFormat>(v, rows[j]);
        UNROLL for (u32 i = 0; i < N; i++) sum[i] = add(sum[i], mul(v[i], weights[j]));
      }
    }
    store(p.dst + ((u64)t * p.hidden + at) * sizeof(T), sum, count, kFormat, sizeof(T));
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

SERRY_KERNEL(serry_move_rows, RowsParams) {
  NO_UNROLL for (u32 m = blockIdx.x; m < p.moves; m += gridDim.x) copy_columns(p, move_of(p, m), 0);
}

SERRY_KERNEL(serry_cast_rows, RowsParams) {
  NO_UNROLL for (u32 m = blockIdx.x; m < p.moves; m += gridDim.x) {
    const Move move = move_of(p, m);
    if (p.format == kBF16) cast_row<kBF16>(p, move);
    else if (p.format == kF16) cast_row<kF16>(p, move);
    else cast_row<kFloat>(p, move);
    copy_columns(p, move, 2);
  }
}

SERRY_KERNEL(serry_weighted_sum, SumParams) {
  if (p.format == kBF16) sum_tokens<u16, kBF16>(p);
  else if (p.format == kF16) sum_tokens<u16, kF16>(p);
  else sum_tokens<u32, kFloat>(p);
}

} // namespace serry_kernels
