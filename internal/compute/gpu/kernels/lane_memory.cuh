// The memory of a lane, and the ways to access it. The structs that the host sees mirror those in lanes.go.
#pragma once
#include "elements.cuh"

namespace serry_kernels {

constexpr u32 kRanks = 8, kEveryRank = 255, kMaxExperts = 4096, kMaxChoices = 16384, kSeals = 256, kNone = ~0u;
constexpr u32 kWarp = 32, kWholeWarp = ~0u, kThreads = 512;

// Why a lane has gone out.
enum Problem : u32 { kFine, kTold, kDropped, kDeadline, kBadID, kOtherID, kOverflow, kShapes, kFewExperts, kOrder };

enum Half : u32 { kDispatch, kCombine };
enum Phase : u32 { kIdle, kDispatching, kDispatched, kCombining };
enum Command : u32 { kSkip, kPause, kRenew, kForget, kWithdraw, kRestart };

// Page is the pinned host memory of one lane in one session.
struct Page {
  u64 arrived, waiting, wait_limit, set, padding[12]; // written by the GPU
  u64 lost, watched, timeout, tag, members, outbox[kRanks], seal[kRanks]; // written by the host
};

// Mailbox is the pinned host memory of one lane, through which it asks for a session.
struct Mailbox {
  u64 request, problem, answer, vain, padding[12]; // written by the GPU
  u64 granted, page, timeout, masked, trap; // written by the host
};

// Lane is the state that only its own GPU uses. A graph knows just its address, so members can change.
// In a step the leader writes it, once the senders have finished. So may the last block of a combine.
struct alignas(16) Lane {
  u64 page; // 0 while the lane asks for a session
  u64 op; // the last operation that it has sealed
  u64 tag, requests;
  u64 outbox[kRanks], seal[kRanks]; // the addresses of the members' outboxes, and of their seals for this session
  u32 tokens[kRanks]; // of each source in this step
  u32 phase;
  u32 out; // the Problem that has stopped the lane
  u32 skip; // the ranks to which this one sends nothing
  u32 set; // the contributors of the last operation
  u32 members; // the ranks of the session's group, including lost ones
  u32 missing; // the ranks that this session's gates have gone without
  u32 adoption; // is higher in the lane that has changed its session last
  u32 mask; // the caller's active ranks when it asked for the session
  u32 stale; // the next dispatch asks for a session
  u32 mistake; // the Problem of a dispatch that still asks for its session
};

// Entry routes one choice of a token. Among its source's rows, it is number place for that expert, and number
// slot for that expert's rank.
struct alignas(8) Entry {
  u32 expert;
  u16 place, slot;
};

// Term is a choice of a combine: the rank that has its result, where that is, and its weight.
struct alignas(8) Term {
  static constexpr u32 kOwners = 16, kNobody = kRanks;
  u32 where, weight;
  INLINE u32 owner() const { return where % kOwners; }
  INLINE u32 row() const { return where / kOwners; }
};

// Outbox begins the GPU memory of a lane. Equal parts follow: the tokens, and the results for each source.
struct Outbox {
  // Peers write these.
  u64 flags[2][2 * kRanks]; // for each Half: the stamp and the tokens of each rank, and then their shapes
  u64 seals[kSeals]; // each session has one of its own
  // Peers read these.
  u64 shape, tokens;
  u64 part_tag[kRanks]; // for each source, the session whose results its part holds
  alignas(128) u32 slots[kRanks]; // the number of rows for each rank
  u32 counts[kMaxExperts]; // and for each expert
  Entry entries[kMaxChoices];
  // The blocks of a launch talk through these.
  alignas(128) u64 gate[2]; // for each Half; see open_gate
  alignas(128) u64 staged; // counts the senders that have finished; the high half has a bit for each Problem
  alignas(128) u64 summed; // counts the other blocks of a combine that have finished
  alignas(128) Packed zeros; // a load that is not needed reads these, so that no branch parts it from the others
  // One launch leaves these for the next.
  alignas(128) Lane lane;
  alignas(128) u32 arrivals[kRanks]; // the number of rows from each source
  u32 sent[kMaxChoices];
  Term terms[kMaxChoices];
  u32 rows[kRanks][kMaxChoices]; // for each source and slot, the row in which it has arrived
};

constexpr u64 kTableBytes = 1 << 20;
static_assert(sizeof(Outbox) <= kTableBytes, "the tables overlap the tokens");

// Members are the contributors of an operation, in the shared memory of a block. The others have no outbox and no tokens.
struct Members {
  u64 outbox[2 * kRanks]; // the second half is always 0
  u32 tokens[kRanks];
};

struct LaneParams {
  u64 box, sibling, mailbox, part_bytes; // sibling is the Outbox of the other lane
  u32 rank, command;
  u32 senders, receivers; // the numbers of blocks before and after the leader
  u32 in_place, padding; // a combine reads its own results from x
  u64 x, ids, weights, out, scales, counts, stats, sources, ranges, outcome, active, timeout, layer;
  u32 ranks, tokens, max_tokens, top_k, id_columns, local_experts, hidden, fp8, column_major, stats_size;
};

#define EACH_RANK(r) UNROLL for (u32 r = 0; r < kRanks; r++)
// SLOWLY_EACH_RANK is for rare paths, which should be small and need few registers.
#define SLOWLY_EACH_RANK(r) NO_UNROLL for (u32 r = 0; r < kRanks; r++)

INLINE bool has(u32 set, u32 r) { return set >> r & 1; }
INLINE u32& word(u64 array, u32 i) { return *global<u32>(array + 4ull * i); }
INLINE Outbox& outbox_at(u64 address) { return *global<Outbox>(address); }
INLINE Outbox& own(const LaneParams& p) { return outbox_at(p.box); }
INLINE Page& page_of(const Lane& lane) { return *global<Page>(lane.page); }
INLINE Mailbox& mailbox_of(const LaneParams& p) { return *global<Mailbox>(p.mailbox); }
template <class T> INLINE u64 address(const T& place) { return __cvta_generic_to_global(&place); }
INLINE u64 zeros(const LaneParams& p) { return address(own(p).zeros); }

// These macros access a word that other blocks, other GPUs or the host share. scripts/ptx.py finds them by their names.
#define STRONG(instruction, name, place, ...)                                                      \
  ([&] {                                                                                           \
    u64 v;                                                                                         \
    asm volatile(instruction "; // " #name : "=l"(v) : "l"(address(place))__VA_ARGS__ : "memory"); \
    return v;                                                                                      \
  }())
#define LOAD(name, place) STRONG("ld.relaxed.sys.global.u64 %0, [%1]", name, place)
#define ACQUIRE(name, place) STRONG("ld.acquire.sys.global.u64 %0, [%1]", name, place)
#define SWAP_IF(name, place, from, to) STRONG("atom.relaxed.sys.global.cas.b64 %0, [%1], %2, %3", name, place, , "l"(from), "l"(to))
#define COUNT(name, place) STRONG("atom.relaxed.gpu.global.add.u64 %0, [%1], 1", name, place)
#define WRITE(instruction, name, place, v) asm volatile(instruction " [%0], %1; // " #name ::"l"(address(place)), "l"((u64)(v)) : "memory")
#define STORE(name, place, v) WRITE("st.relaxed.sys.global.u64", name, place, v)
#define SET_BITS(name, place, v) WRITE("red.relaxed.sys.global.or.b64", name, place, v)
#define ADD(name, place, v) WRITE("red.relaxed.gpu.global.add.u64", name, place, v)

// PULL loads what a peer has staged. scripts/trips.py checks that the loads with one name are under way together.
#define PULL(name, from)                                                            \
  ([&] {                                                                            \
    u32 v;                                                                          \
    asm volatile("ld.global.u32 %0, [%1]; // " #name : "=r"(v) : "l"((u64)(from))); \
    return v;                                                                       \
  }())
#define PULL_PACKED(name, from)                                           \
  ([&] {                                                                  \
    Packed x;                                                             \
    asm volatile("ld.global.v4.u32 {%0, %1, %2, %3}, [%4]; // " #name     \
                 : "=r"(x.v[0]), "=r"(x.v[1]), "=r"(x.v[2]), "=r"(x.v[3]) \
                 : "l"((u64)(from)));                                     \
    return x;                                                             \
  }())

INLINE void fence() { asm volatile("fence.acq_rel.sys;" ::: "memory"); }
INLINE void fence_on_gpu() { asm volatile("fence.acq_rel.gpu;" ::: "memory"); }

// fence_for orders this thread's accesses for the ranks of a set.
INLINE void fence_for(const LaneParams& p, u32 set) {
  if (set & ~(1u << p.rank)) fence();
  else asm volatile("fence.acq_rel.gpu; // alone" ::: "memory");
}

INLINE u64 nanoseconds() {
  u64 now;
  asm volatile("mov.u64 %0, %%globaltimer;" : "=l"(now));
  return now;
}

// since allows for a timer that is set back.
INLINE u64 since(u64 start) {
  const u64 now = nanoseconds();
  return now > start ? now - start : 0;
}

INLINE u32 thread() { return threadIdx.x % kWarp; }

// report_mistake keeps the lane from sealing until it is restarted.
INLINE void report_mistake(const LaneParams& p, Problem problem) { SET_BITS(mistake, own(p).staged, 1ull << (32 + problem)); }

} // namespace serry_kernels
