// The two kinds of Work. Ended is that of an operation that ran to its end in the call; Pending goes on after the caller's return,
// moved by the library's own thread or by who waits for it.
#pragma once

#include "call.hpp"
#include "order.hpp"

#include <ATen/record_function.h>
#include <torch/csrc/distributed/c10d/ProcessGroup.hpp>
#include <torch/csrc/distributed/c10d/Work.hpp>

#include <atomic>
#include <thread>
#include <unordered_map>
#include <utility>

namespace serry {

using Milliseconds = std::chrono::milliseconds;

// Look, as a timeout: the operation has ended, and that it lost somebody is for a caller who waits to take notice of.
constexpr int64_t Look = -1;

// Longest is as good as for ever, and twice that can be added to a clock.
constexpr Milliseconds Longest = std::chrono::hours(24 * 365 * 50);

// nanoseconds of a timeout of torch's; 0 is the group's own.
inline int64_t nanoseconds(Milliseconds t) {
  return t.count() <= 0 ? 0 : std::chrono::duration_cast<std::chrono::nanoseconds>(std::min(t, Longest)).count();
}

// A Callback is alive while one of ours runs on a thread of the library's. It may drop tensors, for which Python has to be there: at the
// end of the process the last ones are waited for (end), and who comes later leaves everything as it is.
class Callback {
 public:
  Callback() { ++running; }
  ~Callback() { --running; }
  Callback(const Callback&) = delete;
  explicit operator bool() const { return !over; }

  // end waits at most so long.
  static void end(std::chrono::nanoseconds limit) {
    over = true;
    for (const auto late = std::chrono::steady_clock::now() + limit; running > 0 && std::chrono::steady_clock::now() < late;)
      std::this_thread::sleep_for(Milliseconds(1));
  }

 private:
  static inline std::atomic<int> running = 0;
  static inline std::atomic<bool> over = false;
};

// Profiled is what a profiler learns of an operation, if there is one.
struct Profiled {
  template <class Inputs> Profiled(const char* name, Inputs of) {
    if (C10_UNLIKELY(at::hasCallbacks())) title = name, inputs = of();
  }
  const char* title = nullptr;
  std::optional<std::vector<at::Tensor>> inputs;
};

using FuturePtr = c10::intrusive_ptr<c10::ivalue::Future>;

// verdict is the value of a Work's result future.
inline c10::IValue verdict(bool ok) { return static_cast<int64_t>(ok ? c10d::WorkResult::SUCCESS : c10d::WorkResult::COMM_ERROR); }

// succeeded is the result future of every operation that has ended well. torch asks for one in each call, so it is made only once.
inline FuturePtr succeeded() {
  static auto* const future = [] {
    auto f = c10::make_intrusive<c10::ivalue::Future>(c10::AnyEnumType::get());
    f->markCompleted(verdict(true));
    return f.release();
  }();
  return FuturePtr::reclaim_copy(future);
}

// GroupState is the part of a group that its operations share. They may outlive the Backend.
struct GroupState : Failures {
  std::atomic<serry_work> newest = 0; // the last asynchronous collective that was handed to the library

  // must_follow reports whether a collective has to wait for the earlier ones, which may be writing to an input that is to be staged.
  bool must_follow(const Call& c) const { return c.staging.reads() && !lib.done(newest); }
};

// Outcome is what an operation that ended well says of itself.
class Outcome : public c10d::Work {
 public:
  Outcome(int rank, int ranks, c10d::OpType type, const Profiled& p) : Work(rank, type, p.title, p.inputs), ranks(ranks) {}
  virtual const serry_result& outcome() = 0; // waits for the end
  const int ranks; // of the group
  int sourceRank() const override { return result_.peer; }
  uint64_t getSequencenumber() const override { return result_.sequence; }
  bool hasFutureResult() const { return true; } // overrides where torch has it. Its flight recorder learns the end from that future

 protected:
  // unregister drops the reference that torch keeps to a collective until it is waited for, if in-flight collectives may be graph inputs.
  void unregister() {
    if (C10_UNLIKELY(c10d::allow_inflight_collective_as_graph_input())) c10d::unregister_work(c10::intrusive_ptr<Work>::reclaim_copy(this));
  }

  serry_result result_ = SERRY_INIT(serry_result);
};

class Ended final : public Outcome {
 public:
  Ended(int rank, int ranks, c10d::OpType type, const Profiled& p, std::vector<at::Tensor> results)
      : Outcome(rank, ranks, type, p), tensors_(std::move(results)) {}

  serry_result* ending() { return &result_; } // for the call that runs the operation
  void end() {
    completed_ = true;
    if (recordFunctionEndCallback_) recordFunctionEndCallback_();
  }

  bool captured = false; // it runs in each replay of a graph, and so has no outcome of its own

  const serry_result& outcome() override {
    TORCH_CHECK(!captured, "serry: an operation in a CUDA graph has no outcome of its own: ask the group after the replay");
    return result_;
  }
  bool isCompleted() override { return true; }
  bool isSuccess() const override { return true; }
  bool wait(Milliseconds) override { return unregister(), true; }
  void synchronize() override { unregister(); }
  std::vector<at::Tensor> result() override { return tensors_; }
  c10::intrusive_ptr<c10::ivalue::Future> getFuture() override {
    std::vector<c10::Device> devices;
    if (!tensors_.empty() && !tensors_[0].device().is_cpu()) devices.push_back(tensors_[0].device());
    auto f = c10::make_intrusive<c10::ivalue::Future>(c10::ListType::ofTensors(), std::move(devices));
    f->markCompleted(c10::IValue(tensors_));
    return f;
  }
  FuturePtr getFutureResult() override { return succeeded(); }

 private:
  std::vector<at::Tensor> tensors_;
};

// UnwatchedOf holds the operations whose end torch's flight recorder wants to know. To watch each one would double the time of a small
// one. Most are waited for at once, so a thread watches only those that are still here after a moment.
template <class Work> class UnwatchedOf {
 public:
  static void add(c10::intrusive_ptr<Work> work) {
    auto& self = instance();
    const std::lock_guard lock(self.mutex_);
    self.works_.emplace(work.get(), work);
    if (!std::exchange(self.sweeping_, true)) std::thread([&self] { self.sweep(); }).detach();
  }

  // The caller must have a reference of its own.
  static void remove(const Work* work) {
    auto& self = instance();
    const std::lock_guard lock(self.mutex_);
    self.works_.erase(work);
  }

 private:
  static UnwatchedOf& instance() {
    static auto* const self = new UnwatchedOf; // the thread may outlive the static objects
    return *self;
  }

  // sweep returns when it finds nothing.
  void sweep() {
    for (bool found = true; found;) {
      std::this_thread::sleep_for(Milliseconds(100));
      const Callback here;
      if (!here) return;
      decltype(works_) due;
      {
        const std::lock_guard lock(mutex_);
        due.swap(works_);
        sweeping_ = found = !due.empty();
      }
      for (const auto& [_, work] : due) work->watch();
    }
  }

  std::mutex mutex_;
  std::unordered_map<const Work*, c10::intrusive_ptr<Work>> works_;
  bool sweeping_ = false;
};

class Pending final : public Outcome {
  using Unwatched = UnwatchedOf<Pending>;
  friend Unwatched;

 public:
  // group is that of a collective, and zero for a message. Either started or enqueue must follow.
  Pending(int rank, int ranks, c10d::OpType type, const Profiled& p, const Call& c, GroupKey group, std::shared_ptr<GroupState> state)
      : Outcome(rank, ranks, type, p), group(group), state_(std::move(state)), results_(c.results()), held_(c.held()),
        stream_(c.stream()), need_(state_->need(c.call.op, ranks, rank)) {}

  // The memory belongs to the operation until its end, also if nobody wants its outcome.
  ~Pending() override {
    if (completed_ || !handle_) {
      lib.work_free(handle_);
      return;
    }
    auto* last = new Last{handle_, std::move(held_), std::move(staged_)};
    auto e = SERRY_INIT(serry_error);
    if (lib.on_done(handle_, &Last::ended, last, &e) != SERRY_OK) delete last;
  }

  // started is for an operation without staging buffers that the caller has handed to the library.
  void started(serry_work handle) {
    handle_.store(handle, std::memory_order_release);
    if (group.second) state_->newest.store(handle, std::memory_order_release);
    if (C10_UNLIKELY(recordFunctionEndCallback_)) watch(); // its span ends with the operation, and not with the wait for it
  }

  // enqueue is for an operation that has staging buffers or has to wait for its turn. A failure to start is the Work's outcome.
  void enqueue(serry_group on, Call&& c, std::chrono::nanoseconds timeout) {
    interrupts_ = state_->interrupts;
    const bool instant = !state_->must_follow(c);
    timeout_ = timeout, enqueued_ = true;
    staged_ = std::make_unique<Call>(std::move(c));
    if (recordFunctionEndCallback_) watch();
    if (!group.second) return submit(on, std::nullopt); // messages keep the order of the calls
    auto* self = c10::intrusive_ptr<Pending>::reclaim_copy(this).release();
    Order::enqueue(group, [self, on](Order::Position at) {
      const Callback here;
      if (here) c10::intrusive_ptr<Pending>::reclaim(self)->submit(on, at);
    }, instant);
  }

  // fail is for an operation of a stopped group, in place of started or enqueue.
  void fail(std::exception_ptr error) { held_.clear(), finish(std::move(error)); }

  // refusal is the error with which an enqueued operation could not be started, if that is known yet.
  std::exception_ptr refusal() const {
    const auto error = exception();
    return handle_ ? nullptr : error;
  }

  const GroupKey group;

  const serry_result& outcome() override {
    wait(kNoTimeout);
    return result_;
  }

  bool wait(Milliseconds timeout) override {
    const bool ordered = group.second && (enqueued_ || Order::busy());
    const bool looked = ordered || settled(); // then only serry_wait below updates the group's mirror
    if (C10_UNLIKELY(ordered)) await_passively(timeout);
    else if (!looked) settle(nanoseconds(timeout));
    unregister();
    if (C10_UNLIKELY(looked || exception_) && !handling) {
      if (ordered && exception_) Order::drain(group); // held collectives fail with this one, as they do on ranks that did not hold them
      lib.wait(handle_, 0, nullptr, nullptr); // a callback may have seen it first: from here on it has been returned
    }
    if (C10_UNLIKELY(need_) && exception_) state_->attendance.raised(*need_);
    if (exception_) std::rethrow_exception(exception_);
    return true;
  }
  void synchronize() override { wait(kNoTimeout); }

  bool isCompleted() override {
    if (!settled() && submitted() && lib.done(handle_)) settle(Look);
    return settled();
  }
  bool isSuccess() const override {
    const std::lock_guard lock(mutex_);
    return completed_ && !exception_;
  }
  std::exception_ptr exception() const override {
    const std::lock_guard lock(mutex_);
    return exception_;
  }
  std::vector<at::Tensor> result() override { return results_; }

  c10::intrusive_ptr<c10::ivalue::Future> getFuture() override {
    {
      const std::lock_guard lock(mutex_);
      if (future_) return future_;
      std::vector<c10::Device> devices;
      if (stream_) devices.push_back(stream_->device());
      future_ = c10::make_intrusive<c10::ivalue::Future>(c10::ListType::ofTensors(), std::move(devices));
    }
    if (settled()) {
      complete();
      return future_;
    }
    if (!group.second) lib.wait(handle_, Look, nullptr, nullptr); // the timeout of a message counts from here
    watch();
    return future_;
  }

  FuturePtr getFutureResult() override {
    {
      const std::lock_guard lock(mutex_);
      if (verdict_) return verdict_;
      if (completed_ && !exception_) return succeeded();
      verdict_ = c10::make_intrusive<c10::ivalue::Future>(c10::AnyEnumType::get());
    }
    Unwatched::add(c10::intrusive_ptr<Pending>::reclaim_copy(this));
    if (settled()) complete();
    return verdict_;
  }

 private:
  // Last is what has to live until the end of an operation whose Work was dropped.
  struct Last {
    serry_work handle;
    std::vector<at::Tensor> tensors;
    std::unique_ptr<Call> staged;
    static void ended(void* arg) noexcept {
      const Callback here;
      if (!here) return;
      const std::unique_ptr<Last> self(static_cast<Last*>(arg));
      lib.work_free(self->handle);
    }
  };

  // submit fills the staging buffers and hands an enqueued operation to the library. One with staged results keeps its position in Order
  // until they are copied back.
  void submit(serry_group on, std::optional<Order::Position> at) {
    const bool copies_back = staged_->staging.writes();
    serry_work handle = 0;
    try {
      if (at) poll_until([&] { return !state_->must_follow(*staged_); }, Longest, "an earlier collective"); // the library bounds that
      // The library would take it for a new operation, and fail the group on the other ranks.
      TORCH_CHECK_WITH(DistBackendError, state_->interrupts == interrupts_, "serry: the group was interrupted");
      staged_->staging.load();
      auto e = SERRY_INIT(serry_error);
      if (lib.start(on, &staged_->ready(), &handle, &e) != SERRY_OK) std::rethrow_exception(serry::exception(e, state_.get()));
    } catch (...) {
      finish(std::current_exception());
      if (at) Order::release(*at);
      return complete();
    }
    if (at) state_->newest = handle;
    bool wanted = copies_back;
    {
      const std::lock_guard lock(mutex_);
      if (copies_back) position_ = at;
      handle_ = handle, wanted |= watch_wanted_;
    }
    if (at && !copies_back) Order::release(*at);
    if (wanted) watch();
  }

  bool submitted() const { return handle_.load(std::memory_order_acquire) != 0; }

  // watch has the Work settled when the operation ends, whether or not anybody waits for it.
  void watch() {
    {
      const std::lock_guard lock(mutex_);
      watch_wanted_ = true;
      if (!submitted() || std::exchange(watched_, true)) return;
    }
    auto e = SERRY_INIT(serry_error);
    auto self = c10::intrusive_ptr<Pending>::reclaim_copy(this);
    if (lib.on_done(handle_, &Pending::ended, self.get(), &e) == SERRY_OK) self.release();
    else settle(0);
  }

  // await_passively waits for the end without serry_wait, which would resume the group after a loss while collectives are still held.
  void await_passively(Milliseconds timeout) {
    if (isCompleted()) return;
    may_wait();
    watch();
    const auto begin = Order::Clock::now();
    const auto end = begin + (timeout.count() > 0 ? std::min(timeout, Longest) : Longest);
    for (auto now = begin; now < end; now = Order::Clock::now()) {
      {
        std::unique_lock lock(mutex_);
        const auto step = std::min<std::chrono::nanoseconds>(end - now, Milliseconds(100));
        if (cv_.wait_until(lock, std::chrono::system_clock::now() + step, [&] { return completed_; })) return;
      }
      if (interrupted()) raised();
      if (!submitted()) Order::check_progress(begin, timeout_);
    }
    TORCH_CHECK_WITH(DistBackendError, false, "serry: Work.wait timed out after ", timeout.count(), " ms; the collective is still in progress");
  }

  static void ended(void* arg) noexcept {
    const Callback here;
    if (here) c10::intrusive_ptr<Pending>::reclaim(static_cast<Pending*>(arg))->settle(Look);
  }

  bool settled() const {
    const std::lock_guard lock(mutex_);
    return completed_;
  }

  // settle waits for the end, takes part in it, and does once what is to be done there. That is done without the lock: to drop a
  // tensor, or to copy into it, may take the GIL, and who holds that asks for the lock.
  void settle(int64_t timeout) {
    if (handling && !lib.done(handle_)) may_wait();
    auto r = SERRY_INIT(serry_result);
    auto e = SERRY_INIT(serry_error);
    int code = lib.wait(handle_, handling ? Look : timeout, &r, &e);
    if (timeout != Look) raised();
    if (code != SERRY_OK && !lib.done(handle_)) check(code, e); // only the waiting is over
    if (code == SERRY_ERR_TIMEOUT) code = lib.wait(handle_, Look, &r, &e); // it has ended since
    std::vector<at::Tensor> held;
    std::unique_ptr<Call> staged;
    std::optional<Order::Position> position;
    {
      std::unique_lock lock(mutex_);
      if (settling_) {
        if (timeout != Look || stored_) cv_.wait(lock, [&] { return completed_; });
        return;
      }
      settling_ = true, stored_ = !staged_ || staged_->staging.empty();
      held.swap(held_), staged.swap(staged_), position.swap(position_);
    }
    std::exception_ptr failed;
    if (C10_UNLIKELY(need_)) code = state_->attendance.check(*need_, code, r, e);
    if (code != SERRY_OK) failed = serry::exception(e, state_.get());
    else try {
      result_ = r;
      if (C10_UNLIKELY(state_->numbering.differs())) state_->numbering.to_torch(result_);
      if (staged && staged->call.op == SERRY_OP_RECV) staged->staging.keep_beyond(r.bytes);
      if (staged) staged->staging.store(), staged->staging.synchronize(timeout_);
    } catch (...) {
      failed = std::current_exception();
    }
    if (position) {
      {
        const std::lock_guard lock(mutex_);
        stored_ = true;
      }
      Order::release(*position);
    }
    finish(failed);
    complete();
  }

  // complete ends the futures, if there are any.
  void complete() {
    bool verdict_wanted, judges, tells;
    {
      const std::lock_guard lock(mutex_);
      verdict_wanted = verdict_.defined();
      judges = verdict_ && !std::exchange(judged_, true), tells = future_ && !std::exchange(told_, true);
    }
    if (judges) verdict_->markCompleted(verdict(!exception_));
    if (verdict_wanted) Unwatched::remove(this);
    if (!tells) return;
    try {
      const c10::OptionalStreamGuard guard(stream_);
      if (exception_) future_->setError(exception_);
      else future_->markCompleted(c10::IValue(results_));
    } catch (...) { // after a sticky error every call of CUDA throws, and this may be a thread of the library's
      if (!stream_) throw;
      try {
        future_->setErrorIfNeeded(std::current_exception());
      } catch (...) { // the error is set, but callbacks could not get a stream
      }
    }
  }

  std::atomic<serry_work> handle_ = 0; // 0 until the library has the operation
  const std::shared_ptr<GroupState> state_;
  const std::vector<at::Tensor> results_;
  std::vector<at::Tensor> held_;
  const std::optional<c10::Stream> stream_; // on which the future completes, for tensors on a GPU
  const std::optional<Attendance::Need> need_;
  // Of an enqueued operation.
  std::unique_ptr<Call> staged_;
  int interrupts_ = 0; // of the group, when this operation was enqueued
  std::optional<Order::Position> position_;
  std::chrono::nanoseconds timeout_{0};
  bool enqueued_ = false;

  bool watch_wanted_ = false, watched_ = false;
  FuturePtr future_, verdict_;
  bool settling_ = false, told_ = false, judged_ = false;
  // stored_ is set once the thread that settles has nothing left to copy. A later collective may complete from then on, so isCompleted
  // waits for that thread instead of answering false.
  bool stored_ = false;
};

// Several is the Work of operations that were issued together.
class Several final : public c10d::Work {
 public:
  Several(int rank, std::vector<c10::intrusive_ptr<c10d::Work>> works) : Work(rank, c10d::OpType::COALESCED), works_(std::move(works)) {}
  // groups are those on which it has collectives.
  std::vector<GroupKey> groups() const {
    std::vector<GroupKey> all;
    for (const auto& w : works_)
      if (const auto group = static_cast<const Pending&>(*w).group; group.second) all.push_back(group);
    return all;
  }
  bool isCompleted() override {
    return std::all_of(works_.begin(), works_.end(), [](auto& w) { return w->isCompleted(); });
  }
  bool isSuccess() const override {
    return std::all_of(works_.begin(), works_.end(), [](auto& w) { return w->isSuccess(); });
  }
  std::exception_ptr exception() const override {
    for (const auto& w : works_)
      if (auto e = w->exception()) return e;
    return nullptr;
  }
  bool wait(Milliseconds timeout) override {
    for (const auto& w : works_) w->wait(timeout);
    return true;
  }
  void synchronize() override { wait(kNoTimeout); }
  std::vector<at::Tensor> result() override {
    std::vector<at::Tensor> all;
    for (const auto& w : works_)
      for (auto& t : w->result()) all.push_back(std::move(t));
    return all;
  }
  c10::intrusive_ptr<c10::ivalue::Future> getFuture() override {
    c10::List<c10::intrusive_ptr<c10::ivalue::Future>> all(c10::FutureType::create(c10::ListType::ofTensors()));
    std::vector<c10::Device> devices;
    for (const auto& w : works_) {
      const auto f = w->getFuture();
      devices.insert(devices.end(), f->devices().begin(), f->devices().end());
      all.push_back(f);
    }
    auto future = c10::make_intrusive<c10::ivalue::Future>(c10::ListType::ofTensors(), std::move(devices));
    c10::collectAll(all)->addCallback([future, works = works_](c10::ivalue::Future&) {
      std::vector<at::Tensor> tensors;
      for (const auto& w : works) {
        if (auto e = w->exception()) return future->setError(e);
        for (auto& t : w->result()) tensors.push_back(std::move(t));
      }
      future->markCompleted(c10::IValue(tensors));
    });
    return future;
  }
  bool hasFutureResult() const { return true; }
  FuturePtr getFutureResult() override {
    c10::List<FuturePtr> all(c10::FutureType::create(c10::AnyEnumType::get()));
    for (const auto& w : works_) all.push_back(w->getFutureResult());
    auto future = c10::make_intrusive<c10::ivalue::Future>(c10::AnyEnumType::get());
    c10::collectAll(all)->addCallback([future, all](c10::ivalue::Future&) {
      future->markCompleted(verdict(std::all_of(all.begin(), all.end(), [](const FuturePtr& f) { return f->value() == verdict(true); })));
    });
    return future;
  }

 private:
  std::vector<c10::intrusive_ptr<c10d::Work>> works_;
};

} // namespace serry
