// Order decides when a collective is handed to the library, so that every rank issues the same sequence.
//
// Almost all collectives go straight to the library. Two things hold one back:
//
// - An earlier collective of its group whose result is still in a staging buffer. The next one may read that tensor, and its completion
//   tells the program that the earlier results are in place.
// - A Python callback that was attached earlier and has not returned. A callback may issue collectives, and it runs at a different time
//   on each rank. It therefore reserves a position when it is attached, and its collectives are inserted there. The resulting sequence is
//   the one that the program would issue if each callback ran at the moment it is attached.
//
// Holding a collective does not block its caller. A thread of its own starts it later.
#pragma once

#include "errors.hpp"

#include <algorithm>
#include <atomic>
#include <chrono>
#include <condition_variable>
#include <functional>
#include <list>
#include <optional>
#include <thread>
#include <vector>

namespace serry {

// GroupKey is the handle of a world and the handle of one of its groups. Group 0 matches every group of the world.
using GroupKey = std::pair<serry_group, serry_group>;

class Order {
  struct Entry;

 public:
  using Clock = std::chrono::steady_clock;
  using Position = std::list<Entry>::iterator;
  // Start hands an operation to the library. It must not throw, and release must be called for its position, then or later.
  using Start = std::function<void(Position)>;

  // busy reports whether anything may hold a collective back. If it is false, no other function needs to be called.
  static bool busy() { return state().busy.load(std::memory_order_acquire); }

  // admit reports whether the calling thread may hand a collective to the library now. It throws if the calling callback has lost its
  // position in the group.
  static bool admit(GroupKey group) {
    const std::lock_guard lock(state().mutex);
    if (current_) {
      Entry& callback = **current_;
      TORCH_CHECK(!contains(callback.overtaken, group),
                  "serry: a callback on the future of one group issued a collective on a second group, which the program has used since it "
                  "attached the callback. The order of these collectives could differ between ranks. Wait for the callback's future before "
                  "using the second group, or give the callback a group of its own");
      if (!contains(callback.groups, group)) callback.groups.push_back(group);
    }
    if (blocked(group, thread(), current_.has_value(), cursor())) return false;
    overtake(group, thread(), cursor());
    return true;
  }

  // enqueue calls start when nothing holds the operation back any more: on this thread if that is now and may_run_here is set, and
  // otherwise on a new thread.
  static void enqueue(GroupKey group, Start start, bool may_run_here) {
    std::unique_lock lock(state().mutex);
    const auto at = insert(Held, {group});
    if (blocked(group, at->thread, at->nested, at)) {
      at->start = std::move(start);
      return;
    }
    activate(at);
    lock.unlock();
    may_run_here ? start(at) : spawn(std::move(start), at);
  }

  // release removes an operation or a callback, and starts the operations that it held back.
  static void release(Position at) {
    std::vector<std::pair<Start, Position>> ready;
    {
      auto& s = state();
      const std::lock_guard lock(s.mutex);
      s.entries.erase(at);
      for (auto e = s.entries.begin(); e != s.entries.end(); ++e) {
        if (e->kind != Held || blocked(e->groups[0], e->thread, e->nested, e)) continue;
        activate(e);
        ready.emplace_back(std::exchange(e->start, nullptr), e);
      }
      s.progress = Clock::now();
      s.busy.store(!s.entries.empty(), std::memory_order_release);
      s.changed.notify_all();
    }
    for (auto& [start, position] : ready) spawn(std::move(start), position);
  }

  // drain waits until everything that this thread has issued on the group is in the library. Calls that act on the group as a whole need
  // that first: resuming after a loss, for example, changes the outcome of the collectives that are handed over afterwards.
  static void drain(GroupKey group) {
    if (!busy()) return;
    const auto begin = Clock::now();
    auto info = SERRY_INIT(serry_info);
    if (lib.group_info(group.second ? group.second : group.first, &info, nullptr) != SERRY_OK) return;
    while (!drain_for(group, std::chrono::milliseconds(100))) {
      if (interrupted()) raised();
      check_progress(begin, std::chrono::nanoseconds(info.timeout));
    }
  }

  // drain_for is drain with a time limit and without errors. It reports whether it succeeded.
  static bool drain_for(GroupKey group, std::chrono::nanoseconds limit) {
    if (!busy()) return true;
    std::unique_lock lock(state().mutex);
    // The wheels' glibc cannot wait on the steady clock.
    return state().changed.wait_until(lock, std::chrono::system_clock::now() + limit,
                                      [&] { return !blocked(group, thread(), current_.has_value(), cursor()); });
  }

  // check_progress throws if a wait that began at begin has seen no progress for twice the group's timeout. A collective in the library
  // ends within one timeout, so only a callback can take that long.
  static void check_progress(Clock::time_point begin, std::chrono::nanoseconds timeout) {
    const std::lock_guard lock(state().mutex);
    const auto idle = Clock::now() - std::max(begin, state().progress);
    TORCH_CHECK_WITH(
        DistBackendError, idle / 2 < timeout, "serry: timed out after ", std::chrono::duration_cast<std::chrono::seconds>(idle).count(),
        " s waiting for a future's callback to return. Collectives start after the callbacks that were attached before them, so a "
        "callback must not wait for anything that the program does later");
  }

  // A Reservation is the position of one callback, from the moment it is attached until it returns.
  class Reservation {
   public:
    // groups are those of the future. Later collectives of this thread on them are held back.
    explicit Reservation(std::vector<GroupKey> groups) {
      const std::lock_guard lock(state().mutex);
      if (current_) groups.insert(groups.end(), (*current_)->groups.begin(), (*current_)->groups.end());
      std::sort(groups.begin(), groups.end());
      groups.erase(std::unique(groups.begin(), groups.end()), groups.end());
      at_ = insert(Reserved, std::move(groups));
      if (current_) (*at_)->overtaken = (*current_)->overtaken;
    }
    Reservation(const Reservation&) = delete;
    ~Reservation() {
      if (at_) release(*at_);
    }

    // first reports whether all callbacks that come before this one have returned.
    bool first() const {
      const std::lock_guard lock(state().mutex);
      return std::none_of(state().entries.begin(), *at_, [&](const Entry& e) { return e.kind == Reserved && e.thread == (*at_)->thread; });
    }

    // enter and exit surround the call of the callback, on the thread that runs it.
    void enter() { outer_ = std::exchange(current_, at_); }
    void exit() {
      current_ = outer_;
      release(*std::exchange(at_, std::nullopt));
    }

   private:
    std::optional<Position> at_, outer_;
  };

 private:
  enum Kind { Held, Started, Reserved };

  struct Entry {
    Kind kind;
    uint64_t thread; // whose program order it belongs to; a callback counts as the thread that attached it
    bool nested; // it was issued by a callback
    std::vector<GroupKey> groups; // an operation has one
    std::vector<GroupKey> overtaken; // of a callback: groups on which a later collective has already started
    Start start; // of a held operation
  };

  struct State {
    std::atomic<bool> busy;
    std::mutex mutex;
    std::condition_variable changed;
    std::list<Entry> entries; // in program order
    Clock::time_point progress;
    uint64_t threads;
  };

  // The state is never destroyed, because other threads may still use it while the process exits.
  static State& state() { return *state_; }
  static inline State* const state_ = new State();
  static inline thread_local std::optional<Position> current_; // the callback that this thread is running

  static void spawn(Start start, Position at) {
    try {
      std::thread(start, at).detach();
    } catch (const std::system_error&) {
      start(at);
    }
  }

  static bool contains(const std::vector<GroupKey>& groups, GroupKey key) {
    return std::any_of(groups.begin(), groups.end(), [&](GroupKey g) { return key.second ? g == key : g.first == key.first; });
  }

  // The callers of the remaining functions hold the mutex.

  static uint64_t thread() {
    static thread_local const uint64_t id = ++state().threads;
    return current_ ? (*current_)->thread : id;
  }

  // cursor is the position before which this thread inserts.
  static Position cursor() { return current_.value_or(state().entries.end()); }

  static Position insert(Kind kind, std::vector<GroupKey> groups) {
    state().busy.store(true, std::memory_order_release);
    return state().entries.insert(cursor(), Entry{kind, thread(), current_.has_value(), std::move(groups), {}, nullptr});
  }

  // blocked reports whether an entry before at holds an operation back. Outside callbacks, only callbacks of the same group do, so that
  // independent groups still overlap.
  static bool blocked(GroupKey group, uint64_t thread, bool nested, Position at) {
    return std::any_of(state().entries.begin(), at, [&](const Entry& e) {
      return e.kind == Reserved ? e.thread == thread && (nested || contains(e.groups, group)) : contains(e.groups, group);
    });
  }

  static void overtake(GroupKey group, uint64_t thread, Position at) {
    for (auto e = state().entries.begin(); e != at; ++e)
      if (e->kind == Reserved && e->thread == thread && !contains(e->overtaken, group)) e->overtaken.push_back(group);
  }

  static void activate(Position at) {
    at->kind = Started;
    overtake(at->groups[0], at->thread, at);
  }
};

} // namespace serry
