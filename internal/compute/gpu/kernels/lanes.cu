// The lanes: dispatch and combine that need no host, and so can be part of a CUDA graph. This file has their
// protocol, in kernels of one thread, and lane_rows.cuh moves the rows. Package lanes describes the whole.
// The structs mirror those in lanes.go.
#include "elements.cuh"

namespace serry_kernels {

constexpr u32 kRanks = 8, kEveryRank = 255, kMaxExperts = 4096, kMaxChoices = 16384, kNone = ~0u;
constexpr u64 kForever = ~0ull, kMillisecond = 1000000;

// The values of Page.control. A higher one numbers a view.
enum Control : u64 { kClosed, kEnded, kOver };

// Why a lane has gone out.
enum Problem : u32 { kFine, kTold, kDropped, kDeadline, kBadID, kOtherID, kOverflow, kShapes, kFewExperts, kOrder };

enum Phase : u32 { kIdle, kDispatching, kDispatched, kCombining };
enum Command : u32 { kSkip, kRenew, kWithdraw, kRestart };

// Page is the pinned host memory of one lane in one session.
struct Page {
  u64 completing, arrived, waiting, wait_limit, set, padding[11]; // written by the GPU
  u64 control, last[kRanks], timeout, tag, members, outbox[kRanks]; // written by the host
};

// Mailbox is the pinned host memory of one lane, through which it asks for a session.
struct Mailbox {
  u64 request, problem, answer, vain, padding[12]; // written by the GPU
  u64 granted, page, timeout, masked, trap; // written by the host
};

// Lane is the state that only its own GPU uses. A graph knows just its address, so members can change.
struct Lane {
  u64 page; // 0 while the lane asks for a session
  u64 op, requests;
  u64 control, last[kRanks], tag, members, outbox[kRanks]; // copies from the page
  u32 set; // the contributors of the current operation
  u32 missing; // the ranks that this session's gates have gone without
  u32 adoption; // is higher in the lane that has changed its session last
  u32 mask; // the caller's active ranks when it asked for the session
  u32 skip; // the ranks to which this one sends nothing
  u32 tokens[kRanks]; // of each source in this step
  u32 phase, stale, out;
  u32 problem; // found by a kernel that moves rows, for the next seal
};

// Entry routes one choice of a token. Among its source's rows, it is number place for that expert, and number
// slot for that expert's rank.
struct alignas(8) Entry {
  u32 expert, before;
  INLINE u32 place() const { return before & 0xffff; }
  INLINE u32 slot() const { return before >> 16; }
};

// Origin says in which row a choice has arrived, and in which slot its source will look for the result.
struct alignas(8) Origin {
  u32 row, slot;
};

// Term is a choice of a combine. Its expert is kNone if it is left out.
struct alignas(8) Term {
  u32 expert, weight;
};

// Outbox begins the GPU memory of a lane. Equal parts follow: the tokens, and the results for each source.
struct Outbox {
  u64 seal; // see stamp
  u64 kept[kRanks]; // for each rank, the stamp of the last combine with it; it outlasts the session
  u64 shape, tokens;
  u64 part_tag[kRanks]; // for each source, the session whose results its part holds
  alignas(128) u32 counts[kMaxExperts];
  Entry entries[kMaxChoices];
  // Peers read nothing below.
  Lane lane;
  u32 sent[kMaxChoices];
  Term terms[kMaxChoices];
  Origin origins[kRanks][kMaxChoices];
};

constexpr u64 kTableBytes = 3 << 19;
static_assert(sizeof(Outbox) <= kTableBytes, "the tables overlap the tokens");

struct LaneParams {
  u64 box, sibling, mailbox, part_bytes; // sibling is the Outbox of the other lane
  u32 rank, phase; // the phase that the lane must be in, or a Command
  u64 x, ids, weights, out, scales, counts, stats, sources, ranges, outcome, active, timeout, layer;
  u32 ranks, tokens, max_tokens, top_k, id_columns, local_experts, hidden, fp8, column_major, stats_size;
};

#define EACH_RANK(r) UNROLL for (u32 r = 0; r < kRanks; r++)

INLINE bool has(u32 set, u32 r) { return set >> r & 1; }
INLINE u32& word(u64 array, u32 i) { return *global<u32>(array + 4ull * i); }
INLINE Outbox& own(const LaneParams& p) { return *global<Outbox>(p.box); }
INLINE const Outbox& peer(const Lane& lane, u32 r) { return *global_const<Outbox>(lane.outbox[r]); }
INLINE Page& page_of(const Lane& lane) { return *global<Page>(lane.page); }
INLINE Mailbox& mailbox_of(const LaneParams& p) { return *global<Mailbox>(p.mailbox); }

// LOAD and STORE access a word that another GPU or the host shares. scripts/ptx.py finds them by their names.
#define LOAD(name, place)                                                                                     \
  ([&] {                                                                                                      \
    u64 v;                                                                                                    \
    asm volatile("ld.relaxed.sys.global.u64 %0, [%1]; // " #name : "=l"(v) : "l"(address(place)) : "memory"); \
    return v;                                                                                                 \
  }())
#define STORE(name, place, v) asm volatile("st.relaxed.sys.global.u64 [%0], %1; // " #name ::"l"(address(place)), "l"((u64)(v)) : "memory")

INLINE u64 address(const u64& place) { return __cvta_generic_to_global(&place); }
INLINE void fence() { asm volatile("fence.sc.sys;" ::: "memory"); }

INLINE u64 nanoseconds() {
  u64 now;
  asm volatile("mov.u64 %0, %%globaltimer;" : "=l"(now));
  return now;
}

// A seal is a stamp, the bit kWithdrawn, and the ranks that its owner serves. A stamp names a session and the
// low 32 bits of an operation.
constexpr u64 kWithdrawn = 256, kStamp = ~511ull, kTagShift = 41;
INLINE u64 stamp(const Lane& lane, u64 op) { return lane.tag << kTagShift | (u64)(u32)op << 9; }

// shape_of is equal on ranks that may exchange rows.
INLINE u64 shape_of(const LaneParams& p) {
  const u64 sizes = (u64)p.hidden << 36 | (u64)p.max_tokens << 21 | p.local_experts << 8 | p.top_k << 2 | p.fp8;
  return sizes ^ p.layer * 0x9e3779b97f4a7c15;
}

// publish seals the next operation.
INLINE void publish(const LaneParams& p, Lane& lane, bool combine) {
  const u64 op = ++lane.op, now = stamp(lane, op);
  const u32 set = lane.set;
  fence();
  STORE(seal, own(p).seal, now | set);
  EACH_RANK(r) if (combine && has(set, r)) STORE(kept, own(p).kept[r], now);
  STORE(arrived, page_of(lane).arrived, op);
}

// go_out stops the lane until its host restarts it. The outbox stays as it is, because a cut may include it.
INLINE void go_out(const LaneParams& p, Lane& lane, u32 problem) {
  const u64 seal = own(p).seal;
  lane.out = 1, lane.set = 0;
  fence();
  STORE(withdrawal, own(p).seal, seal | kWithdrawn);
  STORE(problem, mailbox_of(p).problem, problem);
}

// ask leaves the session, which must be between two steps, and asks the host for the next.
INLINE void ask(const LaneParams& p, Lane& lane) {
  lane.page = lane.stale = 0;
  fence();
  STORE(request, mailbox_of(p).request, ++lane.requests << kRanks | lane.mask);
}

// adopt enters the session that the host has granted.
INLINE bool adopt(const LaneParams& p, Lane& lane) {
  fence();
  lane.page = LOAD(page, mailbox_of(p).page);
  if (!lane.page) return false;
  const Page& page = page_of(lane);
  const u64 op = LOAD(page, page.arrived), set = LOAD(page, page.set);
  lane.tag = LOAD(page, page.tag), lane.members = LOAD(page, page.members);
  EACH_RANK(r) lane.outbox[r] = LOAD(page, page.outbox[r]), lane.last[r] = LOAD(page, page.last[r]);
  lane.op = op, lane.set = set, lane.control = kForever;
  lane.adoption = global_const<Outbox>(p.sibling)->lane.adoption + 1;
  return true;
}

// missing_from returns the ranks that either lane has gone without in the session of the first.
INLINE u32 missing_from(const Lane& lane, const Lane& other) { return lane.missing | (other.tag == lane.tag ? other.missing : 0); }

SERRY_KERNEL(serry_lane_seal, LaneParams) {
  Lane& lane = own(p).lane;
  if (lane.out) return;
  if (lane.phase != p.phase) return go_out(p, lane, kOrder);
  if (lane.problem && p.phase != kIdle) return go_out(p, lane, lane.problem);
  lane.phase++;
  if (p.phase == kIdle) {
    own(p).shape = shape_of(p), own(p).tokens = p.tokens;
    u32 mask = p.active ? 0 : kEveryRank;
    EACH_RANK(r) if (p.active && r < p.ranks && word(p.active, r)) mask |= 1 << r;
    const u32 lost = missing_from(lane, global_const<Outbox>(p.sibling)->lane);
    const u32 unmasked = mask & ~lane.mask, masked = lane.mask & ~mask & ~lost;
    // A bad dispatch asks too: it must fail in the session in which the peers wait for it.
    if (!lane.page || lane.stale || lane.problem || (unmasked | masked)) return lane.mask = mask, ask(p, lane);
  }
  publish(p, lane, p.phase != kIdle);
}

// outbox_or_own lets the loads from all ranks be under way together, without branches.
INLINE u64 outbox_or_own(const LaneParams& p, const Lane& lane, u32 set, u32 r) { return lane.outbox[has(set, r) ? r : p.rank]; }

struct Poll {
  u32 awaited; // the ranks that have not sealed the operation
  bool dropped; // a rank no longer serves this one
};

// poll reads the seals of a set. A withdrawn seal counts only for the ranks in cut, whose loss is agreed.
INLINE Poll poll(const LaneParams& p, const Lane& lane, u32 set, u32 cut) {
  const u64 now = stamp(lane, lane.op), next = stamp(lane, lane.op + 1), tag = lane.tag;
  u64 boxes[kRanks], seals[kRanks], kept[kRanks];
  EACH_RANK(r) boxes[r] = outbox_or_own(p, lane, set, r);
  EACH_RANK(r) {
    const Outbox& box = *global_const<Outbox>(boxes[r]);
    seals[r] = LOAD(seal, box.seal), kept[r] = LOAD(seal, box.kept[p.rank]);
  }
  Poll found = {};
  EACH_RANK(r) {
    const bool reached = (seals[r] & kStamp) == now || (seals[r] & kStamp) == next;
    const bool stands = !(seals[r] & kWithdrawn) || has(cut, r);
    found.awaited |= (u32)(!(reached && stands) && kept[r] != now) << r & set;
    found.dropped |= seals[r] >> kTagShift == tag && !has(seals[r], p.rank);
  }
  return found;
}

// decide waits for the current operation, and gives its contributors in set.
INLINE Problem decide(const LaneParams& p, Lane& lane, u32& set) {
  constexpr u64 kGrace = 10000 * kMillisecond;
  NO_UNROLL for (u64 start = nanoseconds();; __nanosleep(100)) {
    const u64 now = nanoseconds(), waited = now > start ? now - start : 0; // the timer can be set back
    if (!lane.page) {
      if (LOAD(granted, mailbox_of(p).granted) == lane.requests) {
        if (!adopt(p, lane)) return kTold;
        if (lane.problem) return (Problem)lane.problem;
        publish(p, lane, false);
        start = now;
      } else if (waited > 2 * LOAD(timeout, mailbox_of(p).timeout) + kGrace) {
        return kDeadline;
      }
      continue;
    }
    Page& page = page_of(lane);
    u32 cut = set = 0;
    EACH_RANK(r) set |= (u32)(lane.op <= lane.last[r]) << r, cut |= (u32)(lane.last[r] != kForever) << r;
    if (!has(set, p.rank)) return kTold;
    const Poll first = poll(p, lane, set, cut);
    if (first.dropped) return kDropped;
    u64 control;
    if (!first.awaited) {
      STORE(completing, page.completing, lane.op);
      fence();
      control = LOAD(decision, page.control);
      const Poll second = poll(p, lane, set, cut);
      if (control == lane.control && !second.awaited && !second.dropped) return kFine;
    } else {
      control = LOAD(control, page.control);
    }
    if (control == kEnded && p.phase == kDispatching) {
      ask(p, lane);
      start = now;
    } else if (control == kEnded || control == kOver) {
      return kTold;
    } else if (control != kClosed && control != lane.control) {
      fence();
      EACH_RANK(r) lane.last[r] = LOAD(last, page.last[r]);
      lane.control = control, start = now;
    } else if (waited > kMillisecond) {
      const u64 timeout = p.timeout ? p.timeout : LOAD(timeout, page.timeout);
      STORE(waiting, page.wait_limit, timeout);
      STORE(waiting, page.waiting, lane.op << kRanks | first.awaited);
      if (waited > 2 * timeout + kGrace) return kDeadline;
    }
  }
}

// shrink tells the dropped ranks, before anything that they may read is overwritten.
INLINE void shrink(const LaneParams& p, Lane& lane, u32 set) {
  STORE(drop, own(p).seal, stamp(lane, lane.op) | set);
  EACH_RANK(r) if (has(lane.set & ~set, r)) STORE(unkept, own(p).kept[r], 0);
  fence();
  STORE(set, page_of(lane).set, set);
  lane.set = set;
}

// compare_shapes also notes how many tokens each source has.
INLINE Problem compare_shapes(const LaneParams& p, Lane& lane, u32 set) {
  u64 shapes[kRanks], tokens[kRanks], differences = 0;
  EACH_RANK(r) {
    const Outbox& box = *global_const<Outbox>(outbox_or_own(p, lane, set, r));
    shapes[r] = box.shape, tokens[r] = box.tokens;
  }
  EACH_RANK(r) lane.tokens[r] = has(set, r) ? min((u32)tokens[r], p.max_tokens) : 0, differences |= shapes[r] ^ shape_of(p);
  return differences ? kShapes : set >> p.ranks ? kFewExperts : kFine;
}

// claim_parts tells each source's predecessor, before the results that it may still read are overwritten.
INLINE void claim_parts(const LaneParams& p, const Lane& lane) {
  EACH_RANK(r) {
    if (!has(lane.set, r) || own(p).part_tag[r] == lane.tag) continue;
    STORE(part, own(p).part_tag[r], lane.tag);
    fence();
  }
}

// parts_reused reports whether the results that the sum has read may be for a replacement.
INLINE bool parts_reused(const LaneParams& p, const Lane& lane) {
  const u64 tag = lane.tag;
  u64 boxes[kRanks], tags[kRanks], differences = 0;
  EACH_RANK(r) boxes[r] = outbox_or_own(p, lane, lane.set, r);
  fence();
  EACH_RANK(r) tags[r] = LOAD(part, global_const<Outbox>(boxes[r])->part_tag[p.rank]);
  EACH_RANK(r) differences |= tags[r] ^ tag;
  return differences;
}

// count_in_vain tells the host of a dispatch on a lane that is out. The host decides when that has gone on for too long.
INLINE void count_in_vain(const LaneParams& p) {
  if (LOAD(trap, mailbox_of(p).trap)) asm volatile("trap;");
  STORE(vain, mailbox_of(p).vain, LOAD(vain, mailbox_of(p).vain) + 1);
}

// tell_caller clears the lost ranks in the caller's mask, and writes the contributors of a combine.
INLINE void tell_caller(const LaneParams& p, const Lane& lane) {
  const u32 lost = lane.out ? kEveryRank : lane.members & ~lane.set;
  EACH_RANK(r) if (p.active && r < p.ranks && has(lost, r)) word(p.active, r) = 0;
  if (p.phase == kCombining) word(p.outcome, 0) = lane.set;
}

// serry_lane_gate is the only kernel that waits.
SERRY_KERNEL(serry_lane_gate, LaneParams) {
  Lane& lane = own(p).lane;
  if (!lane.out) {
    u32 set = 0;
    Problem problem = lane.phase == p.phase ? decide(p, lane, set) : kOrder;
    if (!problem && set != lane.set) shrink(p, lane, set);
    if (!problem && p.phase == kDispatching) problem = compare_shapes(p, lane, set);
    if (problem) go_out(p, lane, problem);
    if (p.phase == kDispatching) claim_parts(p, lane);
    lane.phase = (p.phase + 1) % 4, lane.missing = ~lane.set;
  } else if (p.phase == kDispatching) {
    count_in_vain(p);
  }
  tell_caller(p, lane);
}

// serry_lane_mask writes 1 into out for each rank that the host has masked, or that the steps before it have lacked.
SERRY_KERNEL(serry_lane_mask, LaneParams) {
  const Lane &a = own(p).lane, &b = global_const<Outbox>(p.sibling)->lane;
  const u32 missing = a.out || b.out ? kEveryRank : a.adoption > b.adoption ? missing_from(a, b) : missing_from(b, a);
  const u32 masked = missing | LOAD(masked, mailbox_of(p).masked);
  EACH_RANK(r) if (r < p.ranks) word(p.out, r) = has(masked, r);
}

// readers returns the ranks that may still gather the tokens of a lane that is out.
INLINE u32 readers(const LaneParams& p, const Lane& lane) {
  const u64 dispatch = (lane.op - 1) | 1, me = 1u << p.rank, gathering = stamp(lane, dispatch) | me;
  u32 found = 0;
  fence();
  EACH_RANK(r) {
    if (!lane.page || dispatch > lane.last[r]) continue;
    if ((LOAD(reader, peer(lane, r).seal) & (kStamp | kWithdrawn | me)) == gathering) found |= 1 << r;
  }
  return found;
}

// serry_lane_command changes a lane for its host, while the GPU is idle.
SERRY_KERNEL(serry_lane_command, LaneParams) {
  Lane& lane = own(p).lane;
  switch (p.phase) {
    case kSkip: lane.skip = p.ranks; break;
    case kRenew:
      lane.stale = 1, lane.missing = 0;
      if (lane.phase == kIdle) lane.page = 0;
      STORE(answer, mailbox_of(p).answer, lane.phase);
      break;
    case kWithdraw: {
      if (!lane.out) go_out(p, lane, kTold);
      const u32 early = readers(p, lane); // one peer may arrive and another move on during a scan, so there are two
      STORE(answer, mailbox_of(p).answer, early | readers(p, lane));
      break;
    }
    case kRestart:
      fence();
      lane.page = lane.missing = lane.phase = lane.out = lane.problem = 0;
      STORE(restart, own(p).seal, 0);
      STORE(problem, mailbox_of(p).problem, kFine);
  }
}

} // namespace serry_kernels

#include "lane_rows.cuh"
