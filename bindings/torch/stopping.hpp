// Stopping decides whether a group stays failed after it has raised a loss. The library would run the next collective over the survivors,
// which gives a sharded model wrong results.
#pragma once

#include "serry.h"

#include <atomic>
#include <cstdio>
#include <mutex>
#include <optional>
#include <string>

namespace serry {

// Choice is what the program has said, with on_failure or SERRY_ON_FAILURE.
enum class Choice { None, GoOn, Stop };

class Stopping {
 public:
  // program_handles_losses is set once the program has chosen "raise" or "continue" for any group, has called boundary, or has named
  // serry.RankLost.
  static inline std::atomic<bool> program_handles_losses = false;

  std::atomic<Choice> choice = Choice::None;
  std::atomic<bool> continues = false; // the library repeats its collectives after a loss; see Attendance
  std::atomic<bool> in_mesh = false; // a DeviceMesh uses the group
  std::atomic<bool> sharded = false; // and something is sharded over that mesh
  std::atomic<bool> spans_shards = false; // it is the default group, and a sharded mesh has all its ranks

  // stops is the rule. It is applied when the next operation is issued, because Python evaluates the name in an except clause only after
  // the exception was raised.
  bool stops() const {
    const bool by_default = spans_shards || (in_mesh && !program_handles_losses);
    return sharded || choice == Choice::Stop || (choice == Choice::None && by_default);
  }

  // has_loss reports whether an operation has failed with a loss from which the program has not resumed.
  bool has_loss() const { return has_loss_.load(std::memory_order_acquire); }

  // record keeps the first loss. An operation from before the last resume may report its failure after it, and does not count.
  void record(const serry_error& e) {
    const std::lock_guard lock(mutex_);
    auto& first = e.op >= SERRY_OP_SEND ? of_message_ : of_collective_;
    if (e.epoch <= resumed_epoch_ || first) return;
    first = e, has_loss_ = true;
  }

  // started records the ranks that a new group lacks from its beginning. No operation of the library reports those.
  void started(const serry_info& group) {
    auto e = SERRY_INIT(serry_error);
    std::string lost;
    for (int r = 0; r < group.ranks; r++) {
      if (group.active[r / 64] >> r % 64 & 1) continue;
      e.lost[r / 64] |= uint64_t{1} << r % 64;
      lost += (lost.empty() ? "" : ", ") + std::to_string(r);
    }
    if (lost.empty()) return;
    e.code = SERRY_ERR_RANK_LOST, e.op = SERRY_OP_BARRIER, e.rank = group.rank, e.peer = -1, e.epoch = group.epoch;
    std::snprintf(e.text, sizeof e.text, "serry: group ranks [%s] were lost before this group was made", lost.c_str());
    record(e);
  }

  // loss returns the error for the next operation. A failed message shows only this rank's view, so it does not stop a collective: that
  // must go to the library, which fails it alike on all survivors.
  std::optional<serry_error> loss(bool collective) const {
    const std::lock_guard lock(mutex_);
    return of_collective_ || collective ? of_collective_ : of_message_;
  }

  // resumed records that the program goes on with the ranks of an epoch.
  void resumed(uint64_t epoch) {
    const std::lock_guard lock(mutex_);
    resumed_epoch_ = epoch, has_loss_ = false;
    of_collective_.reset(), of_message_.reset();
  }

  // joined forgets a loss whose ranks have all been replaced, since their replacements do not know of it.
  void joined(const uint64_t (&active)[SERRY_MAX_RANKS / 64]) {
    const auto e = loss(false);
    if (!e) return;
    for (int i = 0; i < SERRY_MAX_RANKS / 64; i++)
      if (e->lost[i] & ~active[i]) return;
    resumed(e->epoch);
  }

 private:
  std::atomic<bool> has_loss_ = false;
  mutable std::mutex mutex_;
  std::optional<serry_error> of_collective_, of_message_; // in torch's numbering
  uint64_t resumed_epoch_ = 0;
};

} // namespace serry
