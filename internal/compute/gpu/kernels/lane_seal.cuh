// The protocol of a lane: when an operation takes place, and among which ranks. One thread of each launch, its leader,
// runs all of it but await_gate. Package lanes describes the protocol, and has its model.
#pragma once
#include "lane_memory.cuh"

namespace serry_kernels {

constexpr u64 kMillisecond = 1000000, kLongWait = kMillisecond, kGrace = 10000 * kMillisecond;

// A stamp names a session and the low bits of an operation. Seals, flags and gates have one in their high bits.
constexpr u64 kTagShift = 41, kOpShift = 16, kStamp = ~0ull << kOpShift;
INLINE u64 stamp(u64 tag, u64 op) { return tag << kTagShift | op % (1 << (kTagShift - kOpShift)) << kOpShift; }

// The low bits of a seal. Nobody can seal another operation with a closed one. A summons asks its owner to tell its host of the next.
constexpr u64 kClosed = 1, kSummoned = 2;

// A gate is 0 until this rank has sealed. Then it has the stamp and the last operation's contributors, whose flags open it.
// Once the leader has decided, it has this bit and the contributors.
constexpr u64 kDecided = 256;

// shape_of is equal on ranks that may exchange rows.
INLINE u64 shape_of(const LaneParams& p) {
  const u64 sizes = (u64)p.hidden << 36 | (u64)p.max_tokens << 21 | p.local_experts << 8 | p.top_k << 2 | p.fp8;
  return sizes ^ p.layer * 0x9e3779b97f4a7c15;
}

INLINE u64& seal_of(const Lane& lane, u32 r) { return *global<u64>(lane.seal[r]); }
INLINE u64& seal_of(const Page& page, u32 r) { return outbox_at(LOAD(page, page.outbox[r])).seals[LOAD(page, page.seal[r])]; }

// close_seal freezes the last operation of a rank, which may still run, and returns the seal. Any number of ranks may call it.
INLINE u64 close_seal(u64& seal, u64 tag) {
  NO_UNROLL for (u64 seen = LOAD(seal, seal);;) {
    if (seen >> kTagShift > tag) return seen; // its owner has left the session long ago
    const u64 closed = max(seen, stamp(tag, 0)) | kClosed; // it may not have entered the session yet
    const u64 found = seen == closed ? seen : SWAP_IF(seal, seal, seen, closed);
    if (found == seen) return closed;
    seen = found;
  }
}

// go_out stops the lane until its host restarts it. The outbox stays as it is, because what the lane has sealed still counts.
INLINE void go_out(const LaneParams& p, Lane& lane, u32 problem) {
  lane.out = problem, lane.set = 0;
  if (lane.page) close_seal(seal_of(lane, p.rank), lane.tag);
  STORE(problem, mailbox_of(p).problem, problem);
}

// leave leaves the session, which must be between two steps. The page keeps what the lane needs to enter it again.
INLINE void leave(Lane& lane) {
  if (lane.page) STORE(arrived, page_of(lane).arrived, lane.op);
  lane.page = lane.stale = 0;
}

// ask asks the host for the session of the ranks in a mask.
INLINE void ask(const LaneParams& p, Lane& lane, u32 mask) {
  leave(lane);
  lane.mask = mask;
  fence();
  STORE(request, mailbox_of(p).request, ++lane.requests << kRanks | mask);
}

// adopt enters the session that the host has granted.
INLINE bool adopt(const LaneParams& p, Lane& lane) {
  fence();
  lane.page = LOAD(page, mailbox_of(p).page);
  if (!lane.page) return false;
  const Page& page = page_of(lane);
  lane.op = LOAD(page, page.arrived), lane.set = LOAD(page, page.set);
  lane.tag = LOAD(page, page.tag), lane.members = LOAD(page, page.members);
  SLOWLY_EACH_RANK(r) {
    STORE(outbox, lane.outbox[r], LOAD(page, page.outbox[r]));
    lane.seal[r] = address(seal_of(page, r));
  }
  lane.adoption = outbox_at(p.sibling).lane.adoption + 1;
  return true;
}

// missing_from returns the ranks that either lane has gone without in the session of the first.
INLINE u32 missing_from(const Lane& lane, const Lane& other) { return lane.missing | (other.tag == lane.tag ? other.missing : 0); }

// Sealer has all that sealing the next operation reads. The leader loads it while the senders work.
struct Sealer {
  u64 tag, op, seal, outbox[kRanks];
  u32 set;

  INLINE Sealer(const LaneParams& p, const Lane& lane) : tag(lane.tag), op(lane.op + 1), seal(lane.seal[p.rank]), set(lane.set) {
    EACH_RANK(r) outbox[r] = lane.outbox[r];
  }

  // publish returns false if the seal is closed. In a new session the receivers wait for the leader, and the host is told.
  INLINE bool publish(const LaneParams& p, Lane& lane, Half half, bool new_session) const {
    const u64 now = stamp(tag, op);
    u64 before = stamp(tag, op - 1);
    fence_for(p, set);
    NO_UNROLL for (u64 found; (found = SWAP_IF(publish, *global<u64>(seal), before, now)) != before; before = found) {
      if (found >> kTagShift == tag && found & kClosed) return false;
    }
    if (!new_session && !(set >> p.ranks)) STORE(sealed, own(p).gate[half], now | set);
    EACH_RANK(r) {
      if (r == p.rank || !has(set, r)) continue;
      STORE(flag, outbox_at(outbox[r]).flags[half][p.rank], now | p.tokens);
      if (half == kDispatch) STORE(flag, outbox_at(outbox[r]).flags[half][kRanks + p.rank], now + shape_of(p));
    }
    lane.op = op;
    if (new_session || before & kSummoned) {
      STORE(arrived, page_of(lane).arrived, op);
      if (LOAD(watched, page_of(lane).watched)) SET_BITS(summons, *global<u64>(seal), kSummoned);
    }
    return true;
  }
};

// finish_sending tells the leader that this block has staged its share.
INLINE void finish_sending(const LaneParams& p) {
  __syncthreads();
  if (threadIdx.x) return;
  fence_on_gpu();
  ADD(staged, own(p).staged, 1);
}

// await_senders returns a mistake that they have found. They come before the leader in the grid, and wait for nothing.
INLINE u32 await_senders(const LaneParams& p) {
  NO_UNROLL for (const u64 start = nanoseconds();;) {
    const u64 staged = ACQUIRE(staged, own(p).staged);
    if ((u32)staged == p.senders) return staged >> 32 ? __ffs(staged >> 32) - 1 : kFine;
    if (since(start) > 6 * kGrace) asm volatile("trap;");
  }
}

// caller_mask returns the ranks that the caller wants.
INLINE u32 caller_mask(const LaneParams& p) {
  if (!p.active) return kEveryRank;
  u32 mask = 0;
  EACH_RANK(r) mask |= (u32)(r < p.ranks && word(p.active, r)) << r;
  return mask;
}

// send seals what the senders stage, or asks for the session in which to seal it.
template <Half half> INLINE void send(const LaneParams& p) {
  Outbox& box = own(p);
  Lane& lane = box.lane;
  const Lane& sibling = outbox_at(p.sibling).lane;
  const Sealer sealer(p, lane);
  const u32 out = lane.out, other_out = sibling.out, in_order = lane.phase == (half == kDispatch ? kIdle : kDispatched);
  u32 mask = 0;
  bool asks = false;
  if (half == kDispatch) {
    mask = caller_mask(p);
    const u32 unmasked = mask & ~lane.mask, masked = lane.mask & ~mask & ~missing_from(lane, sibling);
    asks = !lane.page | lane.stale | unmasked | masked;
    if (!out && in_order) box.shape = shape_of(p), box.tokens = p.tokens;
  }
  const u32 mistake = await_senders(p);
  u32 problem = !in_order ? kOrder : other_out;
  const bool seals = !out && !problem;
  if (seals && half == kDispatch && (asks || mistake)) { // a bad dispatch must fail in the session in which the peers wait for it
    lane.mistake = mistake;
    ask(p, lane, mask);
  } else if (seals) {
    problem = mistake ? mistake : sealer.publish(p, lane, half, false) ? kFine : kDropped;
  }
  ADD(reset, box.staged, 0ull - p.senders); // the receivers may have reported a mistake for the next seal already
  STORE(shut, box.gate[1 - half], 0);
  if (out) return;
  if (half == kDispatch && in_order && other_out) leave(lane); // its seal stays open, because its session may be sound
  lane.phase = half == kDispatch ? kDispatching : kCombining;
  if (problem) go_out(p, lane, problem);
}

// enter waits for the session that the lane has asked for, and seals the dispatch in it.
INLINE u32 enter(const LaneParams& p, Lane& lane) {
  const Mailbox& mailbox = mailbox_of(p);
  NO_UNROLL for (const u64 start = nanoseconds(); LOAD(granted, mailbox.granted) != lane.requests; __nanosleep(1000)) {
    if (since(start) > 2 * LOAD(timeout, mailbox.timeout) + kGrace) return kDeadline;
  }
  if (!adopt(p, lane)) return kTold;
  if (lane.mistake) return lane.mistake;
  return Sealer(p, lane).publish(p, lane, kDispatch, true) ? kFine : kDropped;
}

// all_flagged reports whether all contributors of the last operation have pushed their flags for this one, with this rank's shape.
template <Half half> INLINE bool all_flagged(const LaneParams& p, Lane& lane, u32 set, u64 now) {
  const u32 peers = set & ~(1u << p.rank);
  u64 flags[kRanks], differences = 0;
  if (peers) {
    u64 shapes[kRanks];
    EACH_RANK(r) flags[r] = LOAD(flag, own(p).flags[half][r]);
    EACH_RANK(r) shapes[r] = half == kDispatch ? LOAD(flag, own(p).flags[half][kRanks + r]) : now + shape_of(p);
    EACH_RANK(r) differences |= has(peers, r) ? (flags[r] & kStamp ^ now) | (shapes[r] ^ now + shape_of(p)) : 0;
  }
  if (differences) return false;
  EACH_RANK(r) if (half == kDispatch) lane.tokens[r] = has(peers, r) ? flags[r] & ~kStamp : p.tokens;
  return true;
}

// compare_shapes also notes how many tokens each source has.
INLINE u32 compare_shapes(const LaneParams& p, Lane& lane, u32 set) {
  u64 differences = 0;
  SLOWLY_EACH_RANK(r) {
    if (!has(set, r)) continue;
    const Outbox& box = outbox_at(lane.outbox[r]);
    differences |= box.shape ^ shape_of(p), lane.tokens[r] = box.tokens;
  }
  return differences ? kShapes : kFine;
}

// wait_long goes by the seals, because flags may never come, or be overwritten by a rank's predecessor. It takes the
// ranks out of set whose seals it has closed before this operation. In a short wait, a step touches no memory of the host.
INLINE u32 wait_long(const LaneParams& p, Lane& lane, u32& set) {
  Page& page = page_of(lane);
  const u64 now = stamp(lane.tag, lane.op), next = stamp(lane.tag, lane.op + 1);
  u32 awaited = set & ~(1u << p.rank), known = 0, problem = kFine;
  STORE(arrived, page.arrived, lane.op);
  NO_UNROLL for (u64 start = nanoseconds();; __nanosleep(1000)) {
    const u32 lost = LOAD(lost, page.lost);
    const bool over = has(lost, p.rank); // then lost says nothing about the others
    SLOWLY_EACH_RANK(r) {
      if (!has(awaited, r)) continue;
      const bool closes = has(lost, r) && !over;
      const u64 seal = closes ? close_seal(seal_of(lane, r), lane.tag) : LOAD(seal, seal_of(lane, r));
      const bool reached = (seal & kStamp) == now || (seal & kStamp) == next;
      if (reached || closes) awaited &= ~(1u << r);
      else if (!(seal & kSummoned)) SET_BITS(summons, seal_of(lane, r), kSummoned);
      if (closes && !reached) set &= ~(1u << r);
    }
    fence(); // a peer that is further ahead than next has closed this rank's seal
    problem = LOAD(own, seal_of(lane, p.rank)) & kClosed ? kDropped : kFine;
    if (!awaited || problem) break;
    if (lost != known) known = lost, start = nanoseconds();
    const u64 timeout = p.timeout ? p.timeout : LOAD(timeout, page.timeout);
    problem = over ? kTold : since(start) > 2 * timeout + kGrace ? kDeadline : kFine;
    if (problem) break;
    STORE(waiting, page.wait_limit, timeout);
    STORE(waiting, page.waiting, lane.op << kRanks | awaited);
  }
  STORE(waiting, page.waiting, 0);
  if (!problem) STORE(set, page.set, set);
  return problem;
}

// decide waits for the operation that the lane has sealed, and gives its contributors in set.
template <Half half> INLINE u32 decide(const LaneParams& p, Lane& lane, u32& set) {
  const u64 now = stamp(lane.tag, lane.op), start = nanoseconds();
  NO_UNROLL while (!all_flagged<half>(p, lane, set, now)) {
    __nanosleep(20);
    if (since(start) <= kLongWait) continue;
    const u32 problem = wait_long(p, lane, set);
    return problem || half == kCombine ? problem : compare_shapes(p, lane, set);
  }
  return kFine;
}

// claim_parts tells each source's predecessor, before the results that it may still read are overwritten. A fence must follow.
INLINE void claim_parts(const LaneParams& p, u32 set, u64 tag) {
  u32 unclaimed = 0;
  EACH_RANK(r) unclaimed |= (u32)(own(p).part_tag[r] != tag) << r & set;
  if (unclaimed) SLOWLY_EACH_RANK(r) if (has(unclaimed, r)) STORE(part, own(p).part_tag[r], tag);
}

// count_in_vain tells the host of a dispatch on a lane that is out. The host decides when that has gone on for too long.
INLINE void count_in_vain(const LaneParams& p) {
  if (LOAD(trap, mailbox_of(p).trap)) asm volatile("trap;");
  STORE(vain, mailbox_of(p).vain, LOAD(vain, mailbox_of(p).vain) + 1);
}

// tell_caller clears the lost ranks in the caller's mask, and writes the contributors of a combine.
INLINE void tell_caller(const LaneParams& p, Half half, u32 members, u32 set) {
  const u32 lost = set ? members & ~set : kEveryRank;
  if (p.active && lost) SLOWLY_EACH_RANK(r) if (r < p.ranks && has(lost, r)) word(p.active, r) = 0;
  if (half == kCombine) word(p.outcome, 0) = set;
}

// open_gate decides an operation, and lets the receivers read it. Most often the flags have let them in already.
template <Half half> INLINE void open_gate(const LaneParams& p) {
  Lane& lane = own(p).lane;
  const u32 out = lane.out;
  u32 problem = out ? out : lane.phase == (half == kDispatch ? kDispatching : kCombining) ? kFine : kOrder;
  if (half == kDispatch && !problem && !lane.page) problem = enter(p, lane);
  const u32 members = lane.members;
  u32 set = lane.set;
  if (!problem) problem = decide<half>(p, lane, set);
  if (!problem && set >> p.ranks) problem = kFewExperts;
  if (problem) set = 0;
  if (problem && !out) go_out(p, lane, problem);
  if (half == kDispatch && out) count_in_vain(p);
  if (half == kDispatch) claim_parts(p, set, lane.tag);
  fence_for(p, set);
  STORE(decided, own(p).gate[half], kDecided | set);
  lane.set = set, lane.missing = ~set, lane.phase = half == kDispatch ? kDispatched : kIdle;
  tell_caller(p, half, members, set);
}

// await_gate is what the receivers know of the protocol. A flag proves a seal, so the flags of all and the leader agree.
template <Half half> INLINE void await_gate(const LaneParams& p, Members& members) {
  if (threadIdx.x < kWarp) {
    Outbox& box = own(p);
    const u32 r = thread() % kRanks;
    const u64& watched = thread() < 2 * kRanks ? box.flags[half][thread()] : box.gate[half];
    u64 outbox = LOAD(outbox, box.lane.outbox[r]), seen, gate;
    NO_UNROLL for (u32 polls = 0;; polls++) {
      seen = ACQUIRE(gate, watched);
      gate = __shfl_sync(kWholeWarp, seen, 2 * kRanks);
      const bool stamped = thread() < kRanks ? (seen ^ gate) >> kOpShift == 0 : half == kCombine || seen == (gate & kStamp) + shape_of(p);
      const bool awaited = thread() < 2 * kRanks && r != p.rank && has(gate, r) && !stamped;
      if (!__any_sync(kWholeWarp, awaited) && gate || gate & kDecided) break;
      if (polls > 256) __nanosleep(250);
    }
    __syncwarp();
    u32 tokens = r == p.rank ? p.tokens : seen & ~kStamp;
    if (gate & kDecided && has(gate, r)) outbox = LOAD(outbox, box.lane.outbox[r]), tokens = half == kDispatch ? box.lane.tokens[r] : 0;
    if (thread() < 2 * kRanks) members.outbox[thread()] = has(gate & kEveryRank, thread()) ? outbox : 0;
    if (thread() < kRanks) members.tokens[r] = has(gate, r) ? min(tokens, p.max_tokens) : 0;
  }
  __syncthreads();
}

// parts_reused counts a block of a combine that has finished. For the last one, it reports whether the results that the
// sum has read may be for a replacement. That happens only to an evicted rank.
INLINE bool parts_reused(const LaneParams& p) {
  Outbox& box = own(p);
  fence_on_gpu();
  if (COUNT(summed, box.summed) != p.receivers) return false;
  fence();
  STORE(summed, box.summed, 0);
  const u64 tag = box.lane.tag;
  const u32 set = box.lane.set;
  u64 boxes[kRanks], tags[kRanks], differences = 0;
  EACH_RANK(r) boxes[r] = box.lane.outbox[r];
  EACH_RANK(r) tags[r] = LOAD(part, outbox_at(has(set, r) ? boxes[r] : p.box).part_tag[p.rank]);
  EACH_RANK(r) differences |= tags[r] ^ tag;
  return set && differences;
}

// readers returns the ranks that may be gathering the tokens of a lane that has gone out in a session, and above them those that
// may yet come for them. The outboxes of the ranks that it has dropped may be unmapped.
INLINE u32 readers(const Lane& lane) {
  const u64 dispatch = (lane.op - 1) | 1;
  const u32 set = lane.op ? LOAD(page, page_of(lane).set) : 0;
  u32 found = 0;
  SLOWLY_EACH_RANK(r) {
    if (!has(set, r)) continue;
    const u64 seal = max(LOAD(reader, seal_of(lane, r)), stamp(lane.tag, 0)) & ~kSummoned;
    found |= (u32)(seal == stamp(lane.tag, dispatch)) << r | (u32)(seal == stamp(lane.tag, dispatch - 1)) << (kRanks + r);
  }
  return found;
}

// forget drops lost ranks from a session that the lane is not in, as its next gate there would.
INLINE void forget(Page& page, u32 lost) {
  const u64 tag = LOAD(page, page.tag), next = stamp(tag, LOAD(page, page.arrived) + 1);
  SLOWLY_EACH_RANK(r) {
    if (has(lost, r) && (close_seal(seal_of(page, r), tag) & kStamp) != next) STORE(set, page.set, LOAD(page, page.set) & ~(1u << r));
  }
}

} // namespace serry_kernels
