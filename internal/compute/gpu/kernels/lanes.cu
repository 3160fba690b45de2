// The lanes: dispatch and combine that need no host, and so can be part of a CUDA graph. Package lanes describes the whole.
//
// The grid of a launch has senders, which stage rows; one leader, which runs the protocol; and receivers, which read
// rows. A block waits only for blocks before it, which a GPU starts first, so the grid need not be resident together.
// A call with a receive hook makes two launches: one without receivers, and one without senders.
#include "lane_rows.cuh"
#include "lane_seal.cuh"

namespace serry_kernels {

template <Half half> INLINE void run(const LaneParams& p) {
  __shared__ Members members;
  const u32 warp = from_thread(0, threadIdx.x / kWarp); // the shuffle shows the assembler that a warp stays together
  if (blockIdx.x < p.senders) {
    const Crew crew = {blockIdx.x, p.senders, warp};
    if (half == kDispatch) stage(p, crew);
    else pack(p, crew);
    return finish_sending(p);
  }
  if (blockIdx.x > p.senders) {
    const Crew crew = {blockIdx.x - p.senders - 1, p.receivers, warp};
    await_gate<half>(p, members);
    if (half == kDispatch) return gather(p, members, crew);
    sum(p, members, crew);
    if (p.ranks > 1) __syncthreads();
  } else if (threadIdx.x == 0) {
    if (p.senders) send<half>(p);
    if (p.receivers) open_gate<half>(p);
  }
  if (half == kCombine && threadIdx.x == 0 && p.receivers && p.ranks > 1 && parts_reused(p)) {
    go_out(p, own(p).lane, kDropped);
    tell_caller(p, half, 0, 0);
    take_back(p);
  }
}

// Two blocks fit on a multiprocessor. lane_grid.go counts on that.
SERRY_KERNEL(__launch_bounds__(kThreads, 2) serry_lane_dispatch, LaneParams) { run<kDispatch>(p); }
SERRY_KERNEL(__launch_bounds__(kThreads, 2) serry_lane_combine, LaneParams) { run<kCombine>(p); }

// serry_lane_mask writes 1 into out for each rank that the host has masked, or that the steps before it have lacked.
SERRY_KERNEL(serry_lane_mask, LaneParams) {
  const Lane &a = own(p).lane, &b = outbox_at(p.sibling).lane;
  const u32 missing = a.out || b.out ? kEveryRank : a.adoption > b.adoption ? missing_from(a, b) : missing_from(b, a);
  const u32 masked = missing | LOAD(masked, mailbox_of(p).masked);
  EACH_RANK(r) if (r < p.ranks) word(p.out, r) = has(masked, r);
}

// serry_lane_command changes a lane for its host, while the GPU is idle.
SERRY_KERNEL(serry_lane_command, LaneParams) {
  Outbox& box = own(p);
  Lane& lane = box.lane;
  switch (p.command) {
    case kSkip: lane.skip = p.ranks; break;
    case kRenew:
      lane.missing = 0;
      if (lane.phase == kIdle) leave(lane);
      [[fallthrough]];
    case kPause:
      lane.stale = 1;
      STORE(answer, mailbox_of(p).answer, lane.out ? kIdle : lane.phase);
      break;
    case kForget: forget(*global<Page>(p.x), p.ranks); break;
    case kWithdraw:
      if (!lane.out && lane.phase == kIdle) leave(lane); // its seal stays open, because its session may be sound
      if (!lane.out) go_out(p, lane, kTold);
      box.gate[kDispatch] = box.gate[kCombine] = 0; // so that no flags open one
      SLOWLY_EACH_RANK(r) if (has(p.ranks, r)) close_seal(seal_of(lane, r), lane.tag);
      STORE(answer, mailbox_of(p).answer, lane.page ? 1 << 2 * kRanks | readers(lane) : 0);
      break;
    case kRestart:
      fence();
      lane.page = lane.missing = lane.phase = lane.out = box.staged = box.gate[kDispatch] = 0;
      STORE(restart, mailbox_of(p).problem, kFine);
  }
}

} // namespace serry_kernels
