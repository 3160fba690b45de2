// Attendance stops a group that carries shards although its mode is "continue". The library repeats such a group's
// collectives over the survivors, so the adapter fails each one that lacks a rank. All survivors get the same
// ranks in a result, and so fail the same collectives. Ranks are in the library's numbering.
#pragma once

#include "serry.h"

#include <c10/util/StringUtil.h>

#include <bitset>
#include <cstdio>
#include <mutex>
#include <optional>
#include <vector>

namespace serry {

class Attendance {
 public:
  // Need is what one collective requires. It is fixed when that is issued, whenever the collective ends.
  struct Need {
    std::bitset<SERRY_MAX_RANKS> excused;
    int ranks, rank, op;
    uint64_t period; // counts the calls of resume and reset
  };

  Need need(int ranks, int rank, int op) const {
    const std::lock_guard lock(mutex_);
    return {excused_, ranks, rank, op, period_};
  }

  // check takes the library's code for a collective. If its result lacks a rank, it sets e and returns another.
  int check(const Need& need, int code, const serry_result& result, serry_error& e) {
    if (code != SERRY_OK) return code;
    std::vector<int> lost;
    for (int r = 0; r < need.ranks; r++)
      if (!has(result.active, r) && !need.excused[r]) lost.push_back(r);
    if (lost.empty()) return SERRY_OK;
    e = SERRY_INIT(serry_error);
    e.code = SERRY_ERR_RANK_LOST, e.op = need.op, e.rank = need.rank, e.peer = -1;
    e.sequence = result.sequence, e.epoch = result.epoch;
    for (const int r : lost) e.lost[r / 64] |= uint64_t{1} << r % 64;
    std::snprintf(e.text, sizeof e.text, "serry: group ranks [%s] were lost", c10::Join(", ", lost).c_str());
    const std::lock_guard lock(mutex_);
    const bool is_first = !first_ || result.sequence < first_->result.sequence;
    if (need.period == period_ && is_first) first_ = {e, result};
    return e.code;
  }

  // raised records that the program has got a collective's error. Only from then on may later ones be refused
  // without the library. A callback sees the error at a different time on each rank, and a rank that had not
  // seen it yet would wait for those that refuse.
  void raised(const Need& need) {
    const std::lock_guard lock(mutex_);
    raised_ |= first_ && need.period == period_;
  }

  // refusal returns the error for the next collective, if the program knows of a loss.
  std::optional<serry_error> refusal() const {
    const std::lock_guard lock(mutex_);
    return raised_ ? std::optional(first_->error) : std::nullopt;
  }

  // resume excuses the ranks that the first failed collective lacked, and sets now to its result. A later loss
  // is left to the next collective, since not all survivors may know of it.
  void resume(serry_result& now) {
    const std::lock_guard lock(mutex_);
    if (!first_) return;
    for (int r = 0; r < SERRY_MAX_RANKS; r++)
      if (has(first_->error.lost, r)) excused_.set(r);
    now = first_->result;
    begin_period();
  }

  // reset forgets all losses when a rank joins, because that rank knows of none.
  void reset() {
    const std::lock_guard lock(mutex_);
    excused_.reset();
    begin_period();
  }

 private:
  struct Failed {
    serry_error error;
    serry_result result;
  };

  static bool has(const uint64_t* set, int rank) { return set[rank / 64] >> rank % 64 & 1; }
  void begin_period() { first_.reset(), raised_ = false, period_++; }

  mutable std::mutex mutex_;
  std::bitset<SERRY_MAX_RANKS> excused_;
  std::optional<Failed> first_;
  bool raised_ = false;
  uint64_t period_ = 0;
};

} // namespace serry
