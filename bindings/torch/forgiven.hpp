// Forgiven is a loss that serry.transformers has acknowledged for the program. Reductions go on over the
// survivors. The first gather raises it, because a part of its result would be missing.
#pragma once

#include "serry.h"

#include <c10/util/Exception.h>
#include <c10/util/StringUtil.h>

#include <atomic>
#include <cstdio>
#include <mutex>
#include <optional>
#include <utility>
#include <vector>

namespace serry {

class Forgiven {
 public:
  // set records the lost ranks, in the library's numbering. All ranks call it between the same collectives.
  void set(const std::vector<int>& lost, int rank, uint64_t epoch) {
    const std::lock_guard lock(mutex_);
    auto e = SERRY_INIT(serry_error);
    e.code = SERRY_ERR_RANK_LOST, e.rank = rank, e.peer = -1, e.epoch = epoch;
    for (const int r : lost) {
      TORCH_CHECK(r >= 0 && r < SERRY_MAX_RANKS, "serry: invalid lost rank ", r);
      e.lost[r / 64] |= uint64_t{1} << r % 64;
    }
    std::snprintf(e.text, sizeof e.text, "serry: group ranks [%s] were lost, so collectives lack their parts",
                  c10::Join(", ", lost).c_str());
    loss_ = e, warned_ = false;
    any_ = unraised_ = !lost.empty();
  }

  void clear() { any_ = unraised_ = false; }
  bool any() const { return any_; }
  bool unraised() const { return unraised_; }

  // check returns the error for the next operation, if any. It warns once of reductions, and once of gathers.
  std::optional<serry_error> check(int op) {
    const bool gathers = op == SERRY_OP_ALL_GATHER || op == SERRY_OP_GATHER || op == SERRY_OP_ALL_TO_ALL;
    const bool reduces = op == SERRY_OP_ALL_REDUCE || op == SERRY_OP_REDUCE || op == SERRY_OP_REDUCE_SCATTER;
    std::unique_lock lock(mutex_);
    const serry_error loss = loss_;
    if (gathers && unraised_.exchange(false)) return loss;
    const bool warns = gathers ? any_.exchange(false) : reduces && !std::exchange(warned_, true);
    lock.unlock();
    if (warns) TORCH_WARN(loss.text, ". experts.ranks has the survivors, and experts.mean averages over them");
    return std::nullopt;
  }

 private:
  std::atomic<bool> any_ = false, unraised_ = false;
  std::mutex mutex_;
  serry_error loss_{};
  bool warned_ = false;
};

} // namespace serry
