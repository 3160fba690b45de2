// A Parting is the end of a subgroup: each rank tells the others that it has destroyed the group, and closes it when it has heard that of
// all. Until then the others use it among themselves. These are messages, because an operation under way would keep this process in the
// world, which it may leave meanwhile.
#pragma once

#include "work.hpp"

#include <array>

namespace serry {

class Parting : public std::enable_shared_from_this<Parting> {
 public:
  static std::shared_ptr<Parting> begin(serry_group world, serry_group group) {
    const auto p = std::make_shared<Parting>(group);
    Order::enqueue({world, group}, [p](Order::Position at) { p->say(), Order::release(at); }, /*may_run_here=*/true);
    return p;
  }
  explicit Parting(serry_group group) : group_(group) {}

  // wait says whether it is over, after patience at the latest.
  bool wait(std::chrono::nanoseconds patience) {
    std::unique_lock lock(mutex_);
    // By the wall clock: the steady one takes a function that the glibc of the wheels does not have.
    return changed_.wait_until(lock, std::chrono::system_clock::now() + patience, [&] { return over_; });
  }

 private:
  // A Word is what one rank has to say.
  struct Word {
    Word(std::shared_ptr<Parting> of, int rank) : of(std::move(of)), rank(rank) {}
    static void came(void* arg) noexcept {
      const std::unique_ptr<Word> w(static_cast<Word*>(arg));
      const int code = lib.wait(w->work, Look, nullptr, nullptr);
      lib.work_free(w->work);
      if (code == SERRY_OK) w->of->through_[w->rank] = true;
      w->of->heard(code);
    }
    const std::shared_ptr<Parting> of;
    const int rank;
    serry_work work = 0;
    char byte = 0;
  };

  static int start(serry_group group, serry_op op, int peer, char* byte, serry_work* work) {
    Call c(op);
    c.call.dtype = SERRY_U8, c.call.root = peer, c.call.tag = 0xffffffff; // no user's
    c.call.timeout = nanoseconds(std::chrono::hours(24 * 365));
    op == SERRY_OP_SEND ? c.in({byte, 1}) : c.out({byte, 1});
    return lib.start(group, &c.ready(), work, nullptr);
  }

  // look gives no ranks once the world is over.
  serry_info look() const {
    auto now = SERRY_INIT(serry_info);
    lib.group_info(group_, &now, nullptr);
    return now;
  }

  // say tells all that are active, and listens for those that it has not heard. A word too many does no harm.
  void say() {
    static char bye = 1;
    lib.resume(group_, nullptr, nullptr); // from a loss that nobody was told of: until then no message goes
    const auto now = look();
    raises_ = now.mode == SERRY_RAISE, epoch_ = now.epoch;
    for (int r = 0; r < now.ranks; r++) {
      if (r == now.rank || !(now.active[r / 64] >> r % 64 & 1)) {
        through_[r] = false; // a replacement speaks for itself
        continue;
      }
      serry_work said = 0;
      if (start(group_, SERRY_OP_SEND, r, &bye, &said) == SERRY_OK) lib.work_free(said);
      if (through_[r]) continue;
      auto w = std::make_unique<Word>(shared_from_this(), r);
      if (start(group_, SERRY_OP_RECV, r, &w->byte, &w->work) != SERRY_OK) continue;
      ++awaited_;
      if (lib.on_done(w->work, &Word::came, w.get(), nullptr) == SERRY_OK) w.release();
      else heard(SERRY_ERR_HANDLE);
    }
    heard(SERRY_OK);
  }

  void heard(int code) {
    if (code == SERRY_ERR_RANK_LOST && raises_) lost_ = true;
    if (--awaited_ > 0) return;
    // In that mode the words of the living go with a death. In any, who has come in since has neither heard nor spoken.
    if (lost_.exchange(false) || look().epoch != epoch_) {
      awaited_ = 1;
      return say();
    }
    lib.close(group_, nullptr);
    const std::lock_guard lock(mutex_);
    over_ = true;
    changed_.notify_all();
  }

  const serry_group group_;
  std::mutex mutex_;
  std::condition_variable changed_;
  std::atomic<int> awaited_ = 1; // words, and the end of say
  std::atomic<bool> raises_ = false, lost_ = false;
  std::atomic<uint64_t> epoch_ = 0; // in which it was said last
  std::array<std::atomic<bool>, SERRY_MAX_RANKS> through_{}; // whose word has come
  bool over_ = false;
};

} // namespace serry
