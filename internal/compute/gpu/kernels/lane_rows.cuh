// What the senders and the receivers of a launch do: they move rows, and know nothing of the protocol.
//
// The unit of work is a warp with a piece of one row, so that even a few tokens spread over the GPU. Thread k of
// the warp looks up the token's choice k, and tells the others. An evicted rank may read junk from its peers, so
// every index that comes from them is bounded.
#pragma once
#include "lane_memory.cuh"

namespace serry_kernels {

constexpr u32 kWarpBytes = 16 * kWarp;
constexpr u32 kAhead = 4, kPieceBytes = kAhead * kWarpBytes; // a thread has kAhead loads under way

enum FP8 : u32 { kNoFP8, kAnyScales, kRoundScales, kExponents };

// Crew is the senders or the receivers. Neighbouring units go to different blocks.
struct Crew {
  u32 block, blocks, warp;
};

#define EACH_UNIT(u, crew, count) \
  NO_UNROLL for (u32 u = crew.warp * crew.blocks + crew.block; u < (count); u += crew.blocks * (kThreads / kWarp))

INLINE u32 from_thread(u32 k, u32 v) { return __shfl_sync(kWholeWarp, v, k); }
INLINE u32 threads_with(bool condition) { return __ballot_sync(kWholeWarp, condition); }
INLINE u32 pieces_of(u32 bytes, u32 piece) { return (bytes + piece - 1) / piece; }

// largest returns the largest of the values that the threads have for each rank, by thread() % kRanks.
INLINE u32 largest(u32 v) {
  UNROLL for (u32 distance = kRanks / 2; distance > 0; distance /= 2) v = max(v, __shfl_xor_sync(kWholeWarp, v, distance));
  return v;
}

// A staged token takes the room of a bf16 row. With FP8, its scales follow its values.
INLINE u32 row_bytes(const LaneParams& p) { return 2 * p.hidden; }
INLINE u64 token_at(const LaneParams& p, u64 box, u32 t) { return box + kTableBytes + (u64)t * row_bytes(p); }
INLINE bool has_slot(const LaneParams& p, u32 slot) { return (slot + 1ull) * row_bytes(p) <= p.part_bytes; }
INLINE u64 result_at(const LaneParams& p, u64 box, u32 source, u32 slot) { return token_at(p, box, slot) + (source + 1) * p.part_bytes; }
INLINE u32 room_of_expert(const LaneParams& p) { return p.ranks * p.max_tokens; }
INLINE u64 id_at(const LaneParams& p, u32 i) { return *global_const<u64>(p.ids + 8ull * i); }

struct Piece {
  Packed chunks[kAhead];

  INLINE static u32 offset(u32 piece, u32 j) { return piece * kPieceBytes + j * kWarpBytes + 16 * thread(); }

  // Beyond the end of the row, read takes its last bytes again.
  INLINE void read(u64 row, u32 piece, u32 bytes) {
    UNROLL for (u32 j = 0; j < kAhead; j++) chunks[j] = PULL_PACKED(rows, row + min(offset(piece, j), bytes - 16));
  }

  INLINE void write(u64 row, u32 piece, u32 bytes) const {
    UNROLL for (u32 j = 0; j < kAhead; j++) {
      if (offset(piece, j) < bytes) *global<Packed>(row + offset(piece, j)) = chunks[j];
    }
  }
};

// stage_token copies or casts kWarpBytes of a token. Here and below, open says whether the outbox may be written.
// Only the stores depend on it, so that the loads need not wait for it.
INLINE void stage_token(const LaneParams& p, bool open, u32 t, u32 piece) {
  const u32 at = piece * kWarpBytes + 16 * thread();
  const bool inside = at < row_bytes(p);
  const u64 to = token_at(p, p.box, t);
  Packed chunk = {};
  if (inside) chunk = *global_const<Packed>(p.x + (u64)t * row_bytes(p) + at);
  if (!p.fp8) {
    if (inside && open) *global<Packed>(to + at) = chunk;
    return;
  }
  u32 v[8];
  unpack<kBF16>(v, chunk);
  const u32 scale = quantize(v, p.fp8 != kAnyScales);
  if (!inside || !open) return;
  *global<Vector<u32, 2>>(to + at / 2) = {{v[0] | v[1] << 8 | v[2] << 16 | v[3] << 24, v[4] | v[5] << 8 | v[6] << 16 | v[7] << 24}};
  if (at % 256) return;
  if (p.fp8 == kExponents) *global<u8>(to + p.hidden + at / 256) = scale >> 23;
  else word(to + p.hidden, at / 256) = scale;
}

// tally numbers the choices of an expert, or for the higher bins those of a rank, and counts them.
INLINE void tally(const LaneParams& p, Outbox& box, bool open, u32 skip, u32 bin) {
  constexpr u32 kLoads = 8;
  const u32 experts = p.ranks * p.local_experts, choices = p.tokens * p.top_k;
  const bool of_rank = bin >= experts;
  const u32 first = of_rank ? (bin - experts) * p.local_experts : bin, width = of_rank ? p.local_experts : 1;
  const bool sends = !has(skip, first / p.local_experts);
  u32 n = 0;
  NO_UNROLL for (u32 begin = 0; begin < choices; begin += kLoads * kWarp) {
    u32 ids[kLoads]; // their low halves; route refuses the ids that have no other
    UNROLL for (u32 j = 0, i = begin + thread(); j < kLoads; j++, i += kWarp) ids[j] = i < choices ? word(p.ids, 2 * i) : kNone;
    UNROLL for (u32 j = 0, i = begin + thread(); j < kLoads; j++, i += kWarp) {
      const bool hit = ids[j] - first < width && sends;
      const u32 hits = threads_with(hit);
      if (hit && open) (&box.entries[i].place)[of_rank] = n + __popc(hits & ((1u << thread()) - 1));
      n += __popc(hits);
    }
  }
  if (thread() || !open) return;
  (of_rank ? box.slots[bin - experts] : box.counts[bin]) = n;
  if (of_rank && n && !has_slot(p, n - 1)) report_mistake(p, kOverflow);
}

// route notes the expert of choice i.
INLINE void route(const LaneParams& p, Outbox& box, bool open, u32 skip, u32 i) {
  if (i >= p.tokens * p.top_k) return;
  const u64 id = id_at(p, i);
  const bool valid = id < p.ranks * p.local_experts, sends = valid && !has(skip, (u32)id / p.local_experts);
  if (!open) return;
  box.sent[i] = valid ? id : kNone;
  box.entries[i].expert = sends ? id : kNone;
  if (!valid && id != ~0ull) report_mistake(p, kBadID);
}

// stage puts the tokens and their routing into the outbox. Neither depends on the members.
INLINE void stage(const LaneParams& p, Crew crew) {
  Outbox& box = own(p);
  const bool open = !box.lane.out & box.lane.phase == kIdle;
  const u32 skip = box.lane.skip, pieces = pieces_of(row_bytes(p), kWarpBytes);
  const u32 bins = p.ranks * (p.local_experts + 1), routes = pieces_of(p.tokens * p.top_k, kWarp);
  EACH_UNIT(u, crew, bins + routes + p.tokens * pieces) {
    if (u < bins) tally(p, box, open, skip, u);
    else if (u < bins + routes) route(p, box, open, skip, (u - bins) * kWarp + thread());
    else stage_token(p, open, (u - bins - routes) / pieces, (u - bins - routes) % pieces);
  }
}

// count_at returns the address of a contributor's number of rows for a local expert, or of a zero.
INLINE u64 count_at(const LaneParams& p, const Members& members, u32 r, bool wanted, u32 e) {
  return wanted && members.outbox[r] ? address(outbox_at(members.outbox[r]).counts[p.rank * p.local_experts + e]) : zeros(p);
}

INLINE u32 sum_of(const u32 (&rows)[kRanks]) {
  u32 sum = 0;
  EACH_RANK(r) sum += rows[r];
  return sum;
}

// describe_block writes the counts of a local expert.
INLINE void describe_block(const LaneParams& p, const Members& members, u32 e) {
  if (e >= p.local_experts) return;
  u32 rows[kRanks], first = 0;
  EACH_RANK(r) rows[r] = PULL(counts, count_at(p, members, r, true, e));
  u32 total = sum_of(rows);
  if (total > room_of_expert(p)) {
    report_mistake(p, kOverflow);
    total = 0;
  }
  word(p.counts, e) = total;
  EACH_RANK(r) {
    if (r < p.ranks) *global<Vector<u32, 2>>(p.ranges + 8ull * (e * p.ranks + r)) = {{rows[r], first}};
    first += rows[r];
  }
  if (p.stats_size == 4) word(p.stats, e) += total;
  if (p.stats_size == 8) *global<u64>(p.stats + 8ull * e) += total;
}

// count_arrivals tells the combine how many rows a source has sent.
INLINE void count_arrivals(const LaneParams& p, const Members& members, u32 r) {
  if (r < kRanks) own(p).arrivals[r] = members.outbox[r] ? min(outbox_at(members.outbox[r]).slots[p.rank], kMaxChoices) : 0;
}

// Unit is a piece of a row of a source. Neighbouring warps have different sources, and each rank begins with another.
struct Unit {
  u32 source, piece, row;
  INLINE Unit(const LaneParams& p, u32 u, u32 pieces)
      : source((u + p.rank + 1) % p.ranks), piece(u / p.ranks % pieces), row(u / p.ranks / pieces) {}
};

// gather_piece reads a piece of a token and its scales once, and writes them for each of the token's local experts.
// It takes two trips to the source: one for the entries, and one for all else.
INLINE void gather_piece(const LaneParams& p, const Members& members, Unit unit, u32 bytes) {
  const u64 source = members.outbox[unit.source], token = token_at(p, source, unit.row);
  const Entry& choice = outbox_at(source).entries[unit.row * p.top_k + min(thread(), p.top_k - 1)];
  const u32 expert = PULL(entries, address(choice.expert)), numbers = PULL(entries, address(choice.place));
  const Entry entry = {thread() < p.top_k ? expert : kNone, (u16)numbers, (u16)(numbers >> 16)};
  const u32 e = entry.expert - p.rank * p.local_experts, room = room_of_expert(p);
  const bool local = e < p.local_experts && entry.slot < kMaxChoices;
  if (!threads_with(local)) return;

  const u32 group = p.fp8 == kExponents ? 512 : 128, words = p.hidden / group, i = unit.piece * (kPieceBytes / group) + thread();
  const bool has_scale = p.fp8 && thread() < kPieceBytes / group && i < words;
  Piece piece;
  u32 before[kRanks] = {};
  piece.read(token, unit.piece, bytes);
  const u32 scale = PULL(rows, has_scale ? token + bytes + 4 * i : zeros(p));
  UNROLL for (u32 r = 0; r < kRanks - 1; r++) before[r] = PULL(rows, count_at(p, members, r, local && r < unit.source, e));

  const u32 place = sum_of(before) + entry.place, row = local && place < room ? e * room + place : kNone;
  if (!unit.piece && local) own(p).rows[unit.source][entry.slot] = row;
  if (!unit.piece && row != kNone) word(p.sources, row) = unit.row;
  NO_UNROLL for (u32 choices = threads_with(row != kNone); choices; choices &= choices - 1) {
    const u32 k = __ffs(choices) - 1, to = from_thread(k, row), at = from_thread(k, place);
    piece.write(p.out + (u64)to * bytes, unit.piece, bytes);
    const u64 index = p.column_major ? (u64)(to - at) * words + (u64)i * room + at : (u64)to * words + i;
    if (has_scale) *global<u32>(p.scales + 4 * index) = scale;
  }
}

// gather writes the outputs of a dispatch.
INLINE void gather(const LaneParams& p, const Members& members, Crew crew) {
  const u32 bytes = p.fp8 ? p.hidden : row_bytes(p), pieces = pieces_of(bytes, kPieceBytes), blocks = pieces_of(p.local_experts, kWarp);
  const u32 all = p.ranks * largest(members.tokens[thread() % kRanks]) * pieces;
  EACH_UNIT(u, crew, 1 + blocks + all) {
    if (u == 0) count_arrivals(p, members, thread());
    else if (u <= blocks) describe_block(p, members, (u - 1) * kWarp + thread());
    else if (const Unit unit(p, u - 1 - blocks, pieces); unit.row < members.tokens[unit.source]) gather_piece(p, members, unit, bytes);
  }
}

// choose matches a token's ids in a combine with those of its dispatch, of which it may name any, in any order.
INLINE void choose(const LaneParams& p, Outbox& box, bool open, u32 skip, u32 t) {
  const u32 k = thread(), i = t * p.top_k + min(k, p.top_k - 1), named_at = t * p.id_columns + min(k, p.id_columns - 1);
  const u32 dispatched = box.sent[i], weight = word(p.weights, named_at);
  const Entry entry = box.entries[i];
  const u64 id = id_at(p, named_at);
  const u32 sent = k < p.top_k ? dispatched : kNone, named = k >= p.id_columns || id == ~0ull ? kNone : (u32)min(id, (u64)kMaxExperts);
  const u32 row = p.in_place ? box.rows[p.rank][entry.slot % kMaxChoices] : 0;
  u32 expert = named, share = weight;
  if (threads_with(named != kNone && named != sent)) {
    expert = kNone, share = 0;
    NO_UNROLL for (u32 j = 0; j < p.id_columns; j++) {
      const u32 other = from_thread(j, named), more = from_thread(j, weight), matches = threads_with(sent == other);
      if (other == kNone) continue;
      if (!matches && open) report_mistake(p, kOtherID);
      if (has(matches & (0 - matches), k)) expert = other, share = add(share, more);
    }
  }
  const u32 owner = sent / p.local_experts % kRanks, where = p.in_place && owner == p.rank ? row : entry.slot;
  const bool exists = p.in_place && owner == p.rank ? row < p.local_experts * room_of_expert(p) : has_slot(p, entry.slot);
  const bool counts = expert != kNone && entry.expert == sent && !has(skip, owner);
  if (k < p.top_k) box.terms[i] = {counts ? (exists ? where : 0) * Term::kOwners + owner : Term::kNobody, share};
}

// pack puts the results into the outbox. It leaves the part of a source that is not in the step alone.
INLINE void pack(const LaneParams& p, Crew crew) {
  Outbox& box = own(p);
  const bool open = !box.lane.out & box.lane.phase == kDispatched;
  const u32 skip = box.lane.skip, set = box.lane.set, r = thread() % kRanks, arrived = box.arrivals[r];
  EACH_UNIT(t, crew, p.tokens) choose(p, box, open, skip, t);

  const u32 bytes = row_bytes(p), pieces = pieces_of(bytes, kPieceBytes);
  const u32 slots = open && has(set, r) && !(p.in_place && r == p.rank) ? arrived : 0, all = p.ranks * largest(slots) * pieces;
  const Crew reversed = {crew.blocks - 1 - crew.block, crew.blocks, crew.warp}; // so that a small step does not wait for choose
  EACH_UNIT(u, reversed, all) {
    const Unit unit(p, u, pieces);
    if (unit.row >= from_thread(unit.source, slots) || !has_slot(p, unit.row)) continue;
    const u32 row = box.rows[unit.source][unit.row];
    if (row >= p.local_experts * room_of_expert(p)) continue;
    Piece piece;
    piece.read(p.x + (u64)row * bytes, unit.piece, bytes);
    piece.write(result_at(p, p.box, unit.source, unit.row), unit.piece, bytes);
  }
}

// report writes a token's missing experts and their weight. They follow the set in the outcome.
INLINE void report(const LaneParams& p, u32 set, u32 t) {
  const Outbox& box = own(p);
  u32 lost = 0;
  NO_UNROLL for (u32 i = t * p.top_k; i < (t + 1) * p.top_k; i++) {
    const Term term = box.terms[i];
    const bool missing = term.owner() != Term::kNobody && !has(set, term.owner());
    word(p.outcome, 1 + p.tokens + i) = missing ? box.sent[i] : kNone;
    if (missing) lost = add(lost, term.weight);
  }
  word(p.outcome, 1 + t) = lost;
}

// sum_piece has the arithmetic of vec.WeightedSum. It looks up all terms first, so that their rows take one trip together.
INLINE void sum_piece(const LaneParams& p, const Members& members, u32 t, u32 at) {
  constexpr u32 kTerms = 8;
  u32 sum[8] = {}, v[8];
  NO_UNROLL for (u32 first = 0; first < p.top_k; first += kTerms) {
    const u32 k = first + thread() % kTerms;
    Term term = {Term::kNobody};
    if (k < p.top_k) term = own(p).terms[t * p.top_k + k];
    const u64 outbox = members.outbox[term.owner()];
    const u64 results = p.in_place && term.owner() == p.rank ? p.x : result_at(p, outbox, p.rank, 0);
    const u64 row = outbox ? results + (u64)term.row() * row_bytes(p) : 0;
    const u32 weight = outbox ? term.weight : 0; // a missing term adds +0, which changes no sum that began with +0
    Packed chunks[kTerms];
    UNROLL for (u32 j = 0; j < kTerms; j++) {
      const u64 from = __shfl_sync(kWholeWarp, row, j);
      chunks[j] = PULL_PACKED(results, from && at < row_bytes(p) ? from + at : zeros(p));
    }
    UNROLL for (u32 j = 0; j < kTerms; j++) {
      const u32 share = from_thread(j, weight);
      unpack<kBF16>(v, chunks[j]);
      UNROLL for (u32 n = 0; n < 8; n++) sum[n] = add(sum[n], mul(v[n], share));
    }
  }
  UNROLL for (u32 n = 0; n < 8; n++) sum[n] = to_bf16(sum[n]);
  if (at < row_bytes(p)) store_as<u16>(p.out + (u64)t * row_bytes(p) + at, sum, 8); // the caller's tensor need not be aligned
}

// sum writes the outputs of a combine.
INLINE void sum(const LaneParams& p, const Members& members, Crew crew) {
  const u32 pieces = pieces_of(row_bytes(p), kWarpBytes), reports = pieces_of(p.tokens, kWarp);
  const u32 set = threads_with(thread() < kRanks && members.outbox[thread() % kRanks]);
  EACH_UNIT(u, crew, reports + p.tokens * pieces) {
    if (u >= reports) sum_piece(p, members, (u - reports) / pieces, (u - reports) % pieces * kWarpBytes + 16 * thread());
    else if (u * kWarp + thread() < p.tokens) report(p, set, u * kWarp + thread());
  }
}

// take_back makes the outputs of a combine those of a lane that is out. It is rare, so one thread does it.
INLINE void take_back(const LaneParams& p) {
  NO_UNROLL for (u64 i = 0; i < (u64)p.tokens * p.hidden; i++) global<u16>(p.out)[i] = 0;
  NO_UNROLL for (u32 t = 0; t < p.tokens; t++) report(p, 0, t);
}

} // namespace serry_kernels
