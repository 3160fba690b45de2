// The kernels of a lane that move rows. They are a part of lanes.cu.
//
// The unit of work is a warp with a piece of one row, so that even a few tokens spread over the GPU. Thread k of
// the warp looks up the token's choice k, and tells the others. An evicted rank may read junk from its peers, so
// every index that comes from them is bounded.
namespace serry_kernels {

constexpr u32 kWarp = 32, kWarpBytes = 16 * kWarp;
constexpr u32 kAhead = 4, kPieceBytes = kAhead * kWarpBytes; // a thread has kAhead loads under way

enum FP8 : u32 { kNoFP8, kAnyScales, kRoundScales, kExponents };

#define EACH_UNIT(u, count) \
  NO_UNROLL for (u32 u = (blockIdx.x * blockDim.x + threadIdx.x) / kWarp; u < (count); u += gridDim.x * blockDim.x / kWarp)
#define EACH_ITEM(i, count) NO_UNROLL for (u32 i = blockIdx.x * blockDim.x + threadIdx.x; i < (count); i += gridDim.x * blockDim.x)

INLINE u32 thread() { return threadIdx.x % kWarp; }
INLINE u32 from_thread(u32 k, u32 v) { return __shfl_xor_sync(0xffffffff, v, thread() ^ k); }
INLINE u32 pieces_of(u32 bytes, u32 piece) { return (bytes + piece - 1) / piece; }

INLINE u32 warp_sum(u32 v) {
  UNROLL for (int distance = kWarp / 2; distance > 0; distance /= 2) v += __shfl_xor_sync(0xffffffff, v, distance);
  return v;
}

// A staged token takes the room of a bf16 row. With FP8, its scales follow its values.
INLINE u32 row_bytes(const LaneParams& p) { return 2 * p.hidden; }
INLINE u64 token_at(const LaneParams& p, u64 box, u32 t) { return box + kTableBytes + (u64)t * row_bytes(p); }
INLINE bool has_slot(const LaneParams& p, u32 slot) { return (slot + 1ull) * row_bytes(p) <= p.part_bytes; }
INLINE u64 result_at(const LaneParams& p, u64 box, u32 source, u32 slot) { return token_at(p, box, slot) + (source + 1) * p.part_bytes; }
INLINE u64 id_at(const LaneParams& p, u32 i) { return *global_const<u64>(p.ids + 8ull * i); }

struct Piece {
  Packed chunks[kAhead];

  INLINE static u32 offset(u32 piece, u32 j) { return piece * kPieceBytes + j * kWarpBytes + 16 * thread(); }

  INLINE void read(u64 row, u32 piece, u32 bytes) {
    UNROLL for (u32 j = 0; j < kAhead; j++) {
      if (offset(piece, j) < bytes) chunks[j] = *global_const<Packed>(row + offset(piece, j));
    }
  }

  INLINE void write(u64 row, u32 piece, u32 bytes) const {
    UNROLL for (u32 j = 0; j < kAhead; j++) {
      if (offset(piece, j) < bytes) *global<Packed>(row + offset(piece, j)) = chunks[j];
    }
  }
};

// stage_token copies or casts kWarpBytes of a token.
INLINE void stage_token(const LaneParams& p, u32 t, u32 piece) {
  const u32 at = piece * kWarpBytes + 16 * thread();
  const bool inside = at < row_bytes(p);
  const u64 to = token_at(p, p.box, t);
  Packed chunk = {};
  if (inside) chunk = *global_const<Packed>(p.x + (u64)t * row_bytes(p) + at);
  if (!p.fp8) {
    if (inside) *global<Packed>(to + at) = chunk;
    return;
  }
  u32 v[8];
  unpack<kBF16>(v, chunk);
  const u32 scale = quantize(v, p.fp8 != kAnyScales);
  if (!inside) return;
  store_as<u8>(to + at / 2, v, 8);
  if (at % 256) return;
  if (p.fp8 == kExponents) *global<u8>(to + p.hidden + at / 256) = scale >> 23;
  else word(to + p.hidden, at / 256) = scale;
}

// count counts the first n choices: in the low half those of an expert, and in the high half those of its rank.
INLINE u32 count(const LaneParams& p, u32 n, u32 expert) {
  const u32 first = expert - expert % p.local_experts;
  u32 sum = 0;
  _Pragma("unroll 4") for (u32 i = thread(); i < n; i += kWarp) {
    const u32 id = id_at(p, i);
    sum += (id == expert) + ((u32)(id - first < p.local_experts) << 16);
  }
  return warp_sum(sum);
}

// route fills the entry of choice i.
INLINE void route(const LaneParams& p, Outbox& box, u32 i) {
  const u64 id = id_at(p, i);
  const bool valid = id < p.ranks * p.local_experts, sends = valid && !has(box.lane.skip, (u32)id / p.local_experts);
  const u32 before = sends ? count(p, i, id) : 0;
  if (thread()) return;
  box.sent[i] = valid ? id : kNone;
  box.entries[i] = {sends ? (u32)id : kNone, before};
  if (!valid && id != ~0ull) box.lane.problem = kBadID;
  if (!has_slot(p, before >> 16)) box.lane.problem = kOverflow;
}

// serry_lane_stage puts the tokens and their routing into the outbox. Neither depends on the members.
SERRY_KERNEL(serry_lane_stage, LaneParams) {
  Outbox& box = own(p);
  if (box.lane.out || box.lane.phase != kIdle) return;
  const u32 experts = p.ranks * p.local_experts, choices = p.tokens * p.top_k, pieces = pieces_of(row_bytes(p), kWarpBytes);
  EACH_UNIT(u, experts + choices + p.tokens * pieces) {
    if (u < experts) {
      const u32 n = has(box.lane.skip, u / p.local_experts) ? 0 : count(p, choices, u);
      if (!thread()) box.counts[u] = (u16)n;
    } else if (u < experts + choices) {
      route(p, box, u - experts);
    } else {
      stage_token(p, (u - experts - choices) / pieces, (u - experts - choices) % pieces);
    }
  }
}

// rows_of gives the number of rows that each contributor below a rank has for a local expert, and returns their sum.
INLINE u32 rows_of(const LaneParams& p, const Lane& lane, u32 below, u32 e, u32 (&rows)[kRanks]) {
  EACH_RANK(r) rows[r] = r < below && has(lane.set, r) ? peer(lane, r).counts[p.rank * p.local_experts + e] : 0;
  u32 sum = 0;
  EACH_RANK(r) sum += rows[r];
  return sum;
}

// describe_block writes the counts of a local expert.
INLINE void describe_block(const LaneParams& p, Lane& lane, u32 e) {
  u32 rows[kRanks], total = rows_of(p, lane, kRanks, e, rows), first = 0;
  if (total > p.ranks * p.max_tokens) lane.problem = kOverflow, total = 0;
  word(p.counts, e) = total;
  if (p.stats_size == 4) word(p.stats, e) += total;
  if (p.stats_size == 8) *global<u64>(p.stats + 8ull * e) += total;
  EACH_RANK(r) {
    if (r < p.ranks) *global<Vector<u32, 2>>(p.ranges + 8ull * (e * p.ranks + r)) = {{rows[r], first}};
    first += rows[r];
  }
}

// Unit is a piece of a token of a source. Neighbouring warps have different sources, and each rank begins with another.
struct Unit {
  u32 source, piece, token;
  INLINE Unit(const LaneParams& p, u32 u, u32 pieces)
      : source((u + p.rank + 1) % p.ranks), piece(u / p.ranks % pieces), token(u / p.ranks / pieces) {}
};

// row_of returns the row for a choice of a source, or kNone. NVRTC 12.0 hangs if this returns an Origin.
INLINE u32 row_of(const LaneParams& p, const Lane& lane, u32 source, const Entry& entry) {
  const u32 e = entry.expert - p.rank * p.local_experts, room = p.ranks * p.max_tokens;
  if (e >= p.local_experts || !has_slot(p, entry.slot())) return kNone;
  u32 rows[kRanks];
  const u32 place = rows_of(p, lane, source, e, rows) + entry.place();
  return place < room ? e * room + place : kNone;
}

// gather_scales copies the scales of a token to the rows of its choices.
INLINE void gather_scales(const LaneParams& p, u64 scales, u32 choices, u32 own_row) {
  const u32 words = p.hidden / (p.fp8 == kExponents ? 512 : 128), room = p.ranks * p.max_tokens;
  NO_UNROLL for (u32 first = 0; first < words; first += kWarp) {
    const u32 i = first + thread(), scale = i < words ? word(scales, i) : 0;
    NO_UNROLL for (u32 k = 0; k < p.top_k; k++) {
      if (!has(choices, k)) continue;
      const u32 row = from_thread(k, own_row), place = row % room;
      const u64 at = p.column_major ? (u64)(row - place) * words + (u64)i * room + place : (u64)row * words + i;
      if (i < words) *global<u32>(p.scales + 4 * at) = scale;
    }
  }
}

// serry_lane_gather reads each token that this rank needs once, and writes it for each of its experts.
SERRY_KERNEL(serry_lane_gather, LaneParams) {
  Lane& lane = own(p).lane;
  const u32 bytes = p.fp8 ? p.hidden : row_bytes(p), pieces = pieces_of(bytes, kPieceBytes);
  EACH_UNIT(u, lane.out ? 0 : p.ranks * p.max_tokens * pieces) {
    const Unit unit(p, u, pieces);
    if (unit.token >= lane.tokens[unit.source]) continue;
    u32 row = kNone;
    if (thread() < p.top_k) {
      const u32 choice = unit.token * p.top_k + thread();
      const Entry entry = peer(lane, unit.source).entries[choice];
      row = row_of(p, lane, unit.source, entry);
      if (!unit.piece) own(p).origins[unit.source][choice] = {row, entry.slot()};
    }
    if (!unit.piece && row != kNone) word(p.sources, row) = unit.token;
    const u32 choices = warp_sum((u32)(row != kNone) << thread());
    if (!choices) continue;
    const u64 token = token_at(p, lane.outbox[unit.source], unit.token);
    Piece piece = {};
    piece.read(token, unit.piece, bytes);
    if (p.fp8 && unit.piece == pieces - 1) gather_scales(p, token + bytes, choices, row);
    NO_UNROLL for (u32 k = 0; k < p.top_k; k++) {
      if (has(choices, k)) piece.write(p.out + (u64)from_thread(k, row) * bytes, unit.piece, bytes);
    }
  }
  EACH_ITEM(e, p.local_experts) describe_block(p, lane, e);
}

// choose matches a token's ids in a combine with those of its dispatch, of which it may name any, in any order.
INLINE void choose(const LaneParams& p, Outbox& box, u32 t) {
  const u32 k = thread(), sent = k < p.top_k ? box.sent[t * p.top_k + k] : kNone;
  const u64 id = k < p.id_columns ? id_at(p, t * p.id_columns + k) : ~0ull;
  const u32 named = id == ~0ull ? kNone : (u32)min(id, (u64)kMaxExperts);
  const u32 weight = k < p.id_columns ? word(p.weights, t * p.id_columns + k) : 0;
  Term term = {named, weight};
  if (warp_sum(named != kNone && named != sent)) {
    term = {kNone, 0};
    NO_UNROLL for (u32 j = 0; j < p.id_columns; j++) {
      const u32 expert = from_thread(j, named), share = from_thread(j, weight), matches = warp_sum((u32)(sent == expert) << k);
      if (expert == kNone) continue;
      if (!matches) box.lane.problem = kOtherID;
      if (has(matches & (0 - matches), k)) term = {expert, add(term.weight, share)};
    }
  }
  if (k >= p.top_k) return;
  const bool skipped = box.entries[t * p.top_k + k].expert != sent || has(box.lane.skip, sent / p.local_experts % kRanks);
  box.terms[t * p.top_k + k] = {skipped ? kNone : term.expert, term.weight};
}

// serry_lane_pack puts the results into the outbox. It leaves the part of a source that is not in the step alone.
SERRY_KERNEL(serry_lane_pack, LaneParams) {
  Outbox& box = own(p);
  if (box.lane.out || box.lane.phase != kDispatched) return;
  const u32 bytes = row_bytes(p), pieces = pieces_of(bytes, kPieceBytes);
  EACH_UNIT(t, p.tokens) choose(p, box, t);
  EACH_UNIT(u, p.ranks * p.max_tokens * pieces) {
    const Unit unit(p, u, pieces);
    if (unit.token >= box.lane.tokens[unit.source]) continue;
    NO_UNROLL for (u32 k = 0; k < p.top_k; k++) {
      const Origin origin = box.origins[unit.source][unit.token * p.top_k + k];
      if (origin.row == kNone) continue;
      Piece piece = {};
      piece.read(p.x + (u64)origin.row * bytes, unit.piece, bytes);
      piece.write(result_at(p, p.box, unit.source, origin.slot), unit.piece, bytes);
    }
  }
}

// report writes a token's missing experts and their weight. They follow the set in the outcome.
INLINE void report(const LaneParams& p, const Outbox& box, u32 t) {
  u32 lost = 0;
  NO_UNROLL for (u32 i = t * p.top_k; i < (t + 1) * p.top_k; i++) {
    const Term term = box.terms[i];
    const bool missing = term.expert != kNone && !has(box.lane.set, term.expert / p.local_experts % kRanks);
    word(p.outcome, 1 + p.tokens + i) = missing ? term.expert : kNone;
    if (missing) lost = add(lost, term.weight);
  }
  word(p.outcome, 1 + t) = lost;
}

// serry_lane_sum has the arithmetic of vec.WeightedSum. It reads the results where their experts' ranks have packed them.
// With at most 64 registers, the blocks of 128 tokens fit in one wave of an H100.
SERRY_KERNEL(__launch_bounds__(256, 4) serry_lane_sum, LaneParams) {
  constexpr u32 kTerms = 8; // whose loads are under way together
  Outbox& box = own(p);
  const u32 set = box.lane.set, pieces = pieces_of(row_bytes(p), kWarpBytes);
  EACH_UNIT(u, p.tokens * pieces) {
    const u32 t = u % p.tokens, at = u / p.tokens * kWarpBytes + 16 * thread(), end = (t + 1) * p.top_k;
    if (at >= row_bytes(p)) continue;
    u32 sum[8] = {}, v[8];
    NO_UNROLL for (u32 i = t * p.top_k; i < end; i += kTerms) {
      Packed rows[kTerms] = {};
      u32 weights[kTerms] = {}; // a missing term adds +0, which changes no sum that began with +0
      UNROLL for (u32 j = 0; j < kTerms; j++) {
        if (i + j >= end) continue;
        const Term term = box.terms[i + j];
        const u32 owner = term.expert / p.local_experts;
        if (owner >= kRanks || !has(set, owner)) continue;
        rows[j] = *global_const<Packed>(result_at(p, box.lane.outbox[owner], p.rank, box.entries[i + j].slot()) + at);
        weights[j] = term.weight;
      }
      UNROLL for (u32 j = 0; j < kTerms; j++) {
        unpack<kBF16>(v, rows[j]);
        UNROLL for (u32 n = 0; n < 8; n++) sum[n] = add(sum[n], mul(v[n], weights[j]));
      }
    }
    store(p.out + (u64)t * row_bytes(p) + at, sum, 8, kBF16, 2);
  }
  EACH_ITEM(t, p.tokens) report(p, box, t);
}

// serry_lane_check follows the sum, and takes it back if a peer has meanwhile given this rank's part to a replacement.
// That happens only to an evicted rank, so one thread suffices.
SERRY_KERNEL(serry_lane_check, LaneParams) {
  Outbox& box = own(p);
  if (box.lane.out || !parts_reused(p, box.lane)) return;
  go_out(p, box.lane, kDropped);
  tell_caller(p, box.lane);
  EACH_ITEM(i, p.tokens * row_bytes(p) / 4) word(p.out, i) = 0;
  EACH_ITEM(t, p.tokens) report(p, box, t);
}

} // namespace serry_kernels
