// The rows of expert parallelism on the host's path, and blocks of transfers. No kernel in this file waits for anything.
#include "elements.cuh"

namespace serry_kernels {

// Lists holds the index lists of a launch. Short lists travel in the parameter, which saves their upload.
constexpr u32 kListBytes = 3328;

struct Lists {
  u64 address; // of the lists in GPU memory, or 0 if they are in words
  u32 words[kListBytes / 4];
};

// entry returns element i of the list that starts at an offset.
template <class T> INLINE T entry(const Lists& l, u32 offset, u32 i) {
  if (l.address) return *global_const<T>(l.address + offset + (u64)i * sizeof(T));
  const u32 at = offset / 4 + i * (sizeof(T) / 4);
  return sizeof(T) == 4 ? l.words[at] : (T)((u64)l.words[at + 1] << 32 | l.words[at]);
}

// Rows are cut into pieces, and each warp moves one piece. A few large rows therefore spread over all multiprocessors, and no column
// waits for another. A thread issues all loads of its piece before its first store.
constexpr u32 kWarp = 32, kLoads = 4, kCastLoads = 2;
constexpr u32 kMaxColumns = 10, kMaxCopies = 2;

// Column is one tensor of the rows that move. Row i of a side starts at address + i * stride.
struct Column {
  u64 src, src_stride, dst, dst_stride, bytes;
  u64 block_rows; // if not 0, the destination consists of column-major blocks of so many rows, with elements of 4 bytes
};

// The columns of the rows are followed by plain copies, which are columns of a single row. The first warps move the pieces of the rows,
// and the others those of the copies.
struct RowsParams {
  u32 rows, row_pieces;
  u32 hidden, format, power_of_two, padding; // of the cast, whose columns are the first two: values and scales. hidden is 0 without one
  u32 pieces[kMaxColumns + kMaxCopies]; // of one row of each column
  Column column[kMaxColumns + kMaxCopies];
};

// Move m takes row from[m] to the rows to[ends[m-1]] ... to[ends[m] - 1].
struct MoveParams {
  RowsParams rows;
  u32 from, to, ends; // the offsets of lists of u64, u64 and u32
  u32 numbers, count, padding; // the offset and the length of a list of u32, which the kernel stores at numbers_dst
  u64 numbers_dst;
  Lists lists;
};

// Piece is the work of one warp.
struct Piece {
  u32 row, column, index;
  bool of_copy;
};

// find_piece reports false for a warp that has no work.
INLINE bool find_piece(const RowsParams& p, Piece& piece) {
  const u32 warp = blockIdx.x * (blockDim.x / kWarp) + threadIdx.x / kWarp, of_rows = p.rows * p.row_pieces;
  if (warp < of_rows) piece = {warp / p.row_pieces, 0, warp % p.row_pieces, false};
  else piece = {0, 0, warp - of_rows + p.row_pieces, true};
  NO_UNROLL for (; piece.column < kMaxColumns + kMaxCopies; piece.index -= p.pieces[piece.column++]) {
    if (piece.index < p.pieces[piece.column]) return true;
  }
  return false;
}

// Move takes the row from to the rows to(first) ... to(end - 1).
struct Move {
  u64 from;
  u32 first, end;
};

// transpose_piece copies kLoads elements for each thread into a column-major destination.
template <class To> INLINE void transpose_piece(const Column& c, u32 piece, const Move& m, To to) {
  const u64 at = 4 * ((u64)piece * kLoads * kWarp + threadIdx.x % kWarp), src = c.src + m.from * c.src_stride;
  u32 elements[kLoads] = {};
  UNROLL for (u32 j = 0; j < kLoads; j++) {
    if (at + 4 * kWarp * j < c.bytes) elements[j] = *global_const<u32>(src + at + 4 * kWarp * j);
  }
  NO_UNROLL for (u32 i = m.first; i < m.end; i++) {
    const u32 row = (u32)to(i), within = row % (u32)c.block_rows;
    const u64 dst = c.dst + (row - within) * c.dst_stride + 4ull * within;
    UNROLL for (u32 j = 0; j < kLoads; j++) {
      if (at + 4 * kWarp * j < c.bytes) *global<u32>(dst + (at + 4 * kWarp * j) * c.block_rows) = elements[j];
    }
  }
}

// copy_piece copies kLoads chunks of 16 bytes for each thread. The end of a row, and a row that is not aligned, go byte by byte.
template <class To> INLINE void copy_piece(const Column& c, u32 piece, const Move& m, To to) {
  if (c.block_rows) return transpose_piece(c, piece, m, to);
  constexpr u32 kStep = 16 * kWarp;
  const u64 start = (u64)piece * kLoads * kStep, src = c.src + m.from * c.src_stride + start;
  const u32 lane = threadIdx.x % kWarp, bytes = part_of<kLoads * kStep>(start, c.bytes), loaded = src % 16 ? 0 : bytes & ~15u;
  Packed chunks[kLoads] = {};
  UNROLL for (u32 j = 0; j < kLoads; j++) {
    if (16 * lane + kStep * j < loaded) chunks[j] = *global_const<Packed>(src + 16 * lane + kStep * j);
  }
  NO_UNROLL for (u32 i = m.first; i < m.end; i++) {
    const u64 dst = c.dst + to(i) * c.dst_stride + start;
    const u32 stored = dst % 16 ? 0 : loaded;
    UNROLL for (u32 j = 0; j < kLoads; j++) {
      if (16 * lane + kStep * j < stored) *global<Packed>(dst + 16 * lane + kStep * j) = chunks[j];
    }
    NO_UNROLL for (u32 at = stored + lane; at < bytes; at += kWarp) global<u8>(dst)[at] = *global_const<u8>(src + at);
  }
}

// cast_piece is vec.QuantizeFP8 for kCastLoads runs of 8 elements in each thread. Half a warp has the 128 elements that share a scale.
template <class T, u32 kFormat> INLINE void cast_piece(const RowsParams& p, const Piece& piece) {
  constexpr u32 N = 16 / sizeof(T), kChunks = 8 / N; // of a run
  const Column &values = p.column[0], &scales = p.column[1];
  const u32 first = 8 * (piece.index * kCastLoads * kWarp + threadIdx.x % kWarp);
  u64 addresses[kCastLoads * kChunks];
  u32 counts[kCastLoads * kChunks];
  UNROLL for (u32 j = 0; j < kCastLoads * kChunks; j++) {
    const u32 at = first + j / kChunks * 8 * kWarp + j % kChunks * N;
    addresses[j] = values.src + piece.row * values.src_stride + (u64)at * sizeof(T);
    counts[j] = part_of<N>(at, p.hidden);
  }
  Packed chunks[kCastLoads * kChunks];
  load_together<T>(chunks, addresses, counts);
  UNROLL for (u32 j = 0; j < kCastLoads; j++) {
    u32 v[8], part[N];
    UNROLL for (u32 k = 0; k < kChunks; k++) {
      unpack<kFormat>(part, chunks[j * kChunks + k]);
      UNROLL for (u32 i = 0; i < N; i++) v[k * N + i] = part[i];
    }
    const u32 scale = quantize(v, p.power_of_two), at = first + j * 8 * kWarp, count = part_of<8>(at, p.hidden);
    store_as<u8>(values.dst + piece.row * values.dst_stride + at, v, count);
    if (count && at % 128 == 0) *global<u32>(scales.dst + piece.row * scales.dst_stride + at / 32) = scale;
  }
}

// Token t is the sum of the terms ends[t-1] ... ends[t] - 1.
struct SumParams {
  u64 dst;
  u64 table; // if not 0, the address of f32 weights, and the list weights has indexes into it; the largest index means 1
  u32 rows, weights, ends; // the offsets of lists of u64, f32 and u32
  u32 hidden, format, token_blocks;
  Lists lists;
};

// sum_tokens is vec.WeightedSum. A thread has 16 bytes of one token, which spreads over token_blocks blocks. It looks kTermsAhead terms up
// before it loads the first, so that all their loads are in flight together.
template <class T, u32 kFormat> INLINE void sum_tokens(const SumParams& p) {
  constexpr u32 N = 16 / sizeof(T), kTermsAhead = 8;
  const u32 t = blockIdx.x / p.token_blocks, at = (blockIdx.x % p.token_blocks * blockDim.x + threadIdx.x) * N;
  const u32 count = part_of<N>(at, p.hidden);
  if (!count) return;
  const u32 first = t ? entry<u32>(p.lists, p.ends, t - 1) : 0, end = entry<u32>(p.lists, p.ends, t);
  u32 sum[N] = {}, v[N];
  NO_UNROLL for (u32 k = first; k < end; k += kTermsAhead) {
    u64 addresses[kTermsAhead];
    u32 counts[kTermsAhead], weights[kTermsAhead];
    UNROLL for (u32 j = 0; j < kTermsAhead; j++) {
      const u32 term = k + j < end ? k + j : k;
      addresses[j] = entry<u64>(p.lists, p.rows, term), weights[j] = entry<u32>(p.lists, p.weights, term);
    }
    UNROLL for (u32 j = 0; j < kTermsAhead; j++) {
      addresses[j] += (u64)at * sizeof(T), counts[j] = k + j < end ? count : 0;
      if (p.table) weights[j] = weights[j] == ~0u ? 0x3f800000 : *global_const<u32>(p.table + 4ull * weights[j]);
    }
    Packed rows[kTermsAhead];
    load_together<T>(rows, addresses, counts);
    UNROLL for (u32 j = 0; j < kTermsAhead; j++) {
      if (k + j >= end) continue;
      unpack<kFormat>(v, rows[j]);
      UNROLL for (u32 i = 0; i < N; i++) sum[i] = add(sum[i], mul(v[i], weights[j]));
    }
  }
  store(p.dst + ((u64)t * p.hidden + at) * sizeof(T), sum, count, kFormat, sizeof(T));
}

SERRY_KERNEL(serry_move_rows, MoveParams) {
  const Lists& l = p.lists;
  if (const u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < p.count)
    *global<u32>(p.numbers_dst + 4 * i) = entry<u32>(l, p.numbers, (u32)i);
  Piece piece;
  if (!find_piece(p.rows, piece)) return;
  const u32 m = piece.row;
  Move move = {0, 0, 1};
  if (!piece.of_copy) move = {entry<u64>(l, p.from, m), m ? entry<u32>(l, p.ends, m - 1) : 0, entry<u32>(l, p.ends, m)};
  copy_piece(p.rows.column[piece.column], piece.index, move, [&](u32 i) { return piece.of_copy ? 0 : entry<u64>(l, p.to, i); });
}

// serry_copy_rows takes each row to the row with the same number, so it needs no lists.
SERRY_KERNEL(serry_copy_rows, RowsParams) {
  Piece piece;
  if (!find_piece(p, piece)) return;
  if (!p.hidden || piece.column > 0) copy_piece(p.column[piece.column], piece.index, {piece.row, 0, 1}, [&](u32) { return piece.row; });
  else if (p.format == kBF16) cast_piece<u16, kBF16>(p, piece);
  else if (p.format == kF16) cast_piece<u16, kF16>(p, piece);
  else cast_piece<u32, kFloat>(p, piece);
}

SERRY_KERNEL(serry_weighted_sum, SumParams) {
  if (p.format == kBF16) sum_tokens<u16, kBF16>(p);
  else if (p.format == kF16) sum_tokens<u16, kF16>(p);
  else sum_tokens<u32, kFloat>(p);
}

} // namespace serry_kernels
