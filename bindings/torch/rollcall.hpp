// A RollCall finds the ranks that are late for a monitored barrier. It uses messages, so that nobody is evicted.
//
// The lowest active rank coordinates: it hears from each of the others, and then sends them its verdict twice, first in ascending and
// then in descending order. A rank returns at the second copy. If the coordinator dies, the next rank takes over. Either that one has the
// first copy, and sends the same verdict again, or no rank has returned yet, and it can hear from all of them. So the survivors get the
// same verdict, whichever deaths each of them knew of when it began.
//
// A rank that stops waiting for a silent coordinator cannot know the verdict. So a barrier has two roll calls, as in two-phase commit. A
// rank may give up in the first, and is then missing in the second. To answer the second is to vote, after which the rank waits for the
// verdict however late it comes.
#pragma once

#include "work.hpp"

#include <array>

namespace serry {

class RollCall {
 public:
  using Clock = std::chrono::steady_clock;
  using Verdict = std::array<char, SERRY_MAX_RANKS>; // by rank: 1 if it is late

  // In a group that raises, any loss that the group has not resumed from ends the roll call with RankLost.
  // A rank waits for a verdict for twice the limit, and then for the extra time.
  RollCall(serry_group group, GroupState& state, const serry_info& info, uint32_t tag, Milliseconds limit, Milliseconds extra = {})
      : group_(group), state_(state), rank_(info.rank), raises_(info.mode == SERRY_RAISE), tag_(tag), limit_(limit), extra_(extra) {
    for (int r = 0; r < info.ranks; r++)
      if (r != rank_ && info.active[r / 64] >> r % 64 & 1) (r < rank_ ? lower_ : higher_).push_back(r);
  }

  // run returns the late ranks: all of them, or else the first. It returns nothing if the coordinator has not answered.
  std::optional<std::vector<int>> run(bool all) {
    for (const int r : lower_) {
      coordinator_ = r;
      if (follow() != Dead) return verdict_ ? std::optional(late()) : std::nullopt;
    }
    coordinator_ = rank_;
    if (!verdict_) collect(all);
    announce();
    return late();
  }

  // decline is for a rank that will not take part. The higher ranks find its verdict, should it become their coordinator.
  void decline() {
    verdict_ = Verdict{};
    (*verdict_)[rank_] = 1;
    announce();
  }

  int coordinator() const { return coordinator_; }

 private:
  enum End { Done, Silent, Dead };

  End follow() {
    char here = 1;
    auto end = exchange(SERRY_OP_SEND, coordinator_, {&here, 1}, Clock::now() + limit_);
    if (end == Silent) end = Done; // the word may arrive all the same
    const auto deadline = Clock::now() + 2 * limit_ + extra_;
    for (int copy = 0; copy < 2 && end == Done; copy++) {
      Verdict v{};
      end = exchange(SERRY_OP_RECV, coordinator_, {v.data(), v.size()}, deadline, SERRY_RECV_SHORTER);
      if (end == Done) verdict_ = v;
    }
    return end;
  }

  void collect(bool all) {
    const auto deadline = Clock::now() + limit_;
    verdict_ = Verdict{};
    for (const int r : higher_) {
      char here = 0;
      (*verdict_)[r] = exchange(SERRY_OP_RECV, r, {&here, 1}, deadline) == Silent;
      if ((*verdict_)[r] && !all) break;
    }
  }

  // Confirmed sends keep the order also if this host fails. A late rank may be unable to confirm, but then all ranks raise anyway.
  void announce() {
    const auto deadline = Clock::now() + limit_;
    const auto ranks = late();
    const serry_buffer b{verdict_->data(), ranks.empty() ? 1 : ranks.back() + uint64_t{1}}; // the rest is zeros
    const int flags = ranks.empty() ? SERRY_SEND_CONFIRM : 0;
    for (const int r : higher_) exchange(SERRY_OP_SEND, r, b, deadline, flags);
    for (auto r = higher_.rbegin(); r != higher_.rend(); ++r) exchange(SERRY_OP_SEND, *r, b, deadline, flags);
  }

  std::vector<int> late() const {
    std::vector<int> ranks;
    for (int r = 0; r < SERRY_MAX_RANKS; r++)
      if ((*verdict_)[r]) ranks.push_back(r);
    return ranks;
  }

  End exchange(serry_op op, int peer, serry_buffer b, Clock::time_point deadline, int flags = 0) {
    Call c(op);
    c.call.dtype = SERRY_U8, c.call.root = state_.numbering.to_library(peer), c.call.tag = tag_;
    c.call.flags = static_cast<uint8_t>(flags | SERRY_FAIL_ON_LOSS);
    c.call.timeout = std::max<int64_t>(std::chrono::nanoseconds(deadline - Clock::now()).count(), 1);
    op == SERRY_OP_SEND ? c.in(b) : c.out(b);
    auto e = SERRY_INIT(serry_error);
    const int code = lib.run(group_, &c.ready(), nullptr, &e);
    if (code == SERRY_ERR_TIMEOUT) return Silent;
    if (code == SERRY_ERR_RANK_LOST && !raises_) return Dead;
    check(code, e, &state_);
    return Done;
  }

  const serry_group group_;
  GroupState& state_;
  const int rank_;
  const bool raises_;
  const uint32_t tag_;
  const Milliseconds limit_, extra_;
  std::vector<int> lower_, higher_; // the other active ranks, ascending
  int coordinator_ = 0;
  std::optional<Verdict> verdict_;
};

} // namespace serry
