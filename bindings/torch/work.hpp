// The two kinds of Work. Ended is that of an operation that ran to its end in the call; Pending goes on after the caller's return,
// moved by the library's own thread or by who waits for it.
#pragma once

#include "call.hpp"

#include <ATen/record_function.h>
#include <torch/csrc/distributed/c10d/Work.hpp>

#include <atomic>
#include <thread>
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

// Outcome is what an operation that ended well says of itself.
class Outcome : public c10d::Work {
 public:
  Outcome(int rank, int ranks, c10d::OpType type, const Profiled& p) : Work(rank, type, p.title, p.inputs), ranks(ranks) {}
  virtual const serry_result& outcome() = 0; // waits for the end
  const int ranks; // of the group
  int sourceRank() const override { return result_.peer; }
  uint64_t getSequencenumber() const override { return result_.sequence; }

 protected:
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

  const serry_result& outcome() override { return result_; }
  bool isCompleted() override { return true; }
  bool isSuccess() const override { return true; }
  bool wait(Milliseconds) override { return true; }
  void synchronize() override {}
  std::vector<at::Tensor> result() override { return tensors_; }
  c10::intrusive_ptr<c10::ivalue::Future> getFuture() override {
    std::vector<c10::Device> devices;
    if (!tensors_.empty() && !tensors_[0].device().is_cpu()) devices.push_back(tensors_[0].device());
    auto f = c10::make_intrusive<c10::ivalue::Future>(c10::ListType::ofTensors(), std::move(devices));
    f->markCompleted(c10::IValue(tensors_));
    return f;
  }

 private:
  std::vector<at::Tensor> tensors_;
};

class Pending final : public Outcome {
 public:
  Pending(int rank, int ranks, c10d::OpType type, const Profiled& p, const Call& c, serry_work handle, std::shared_ptr<Failures> failures)
      : Outcome(rank, ranks, type, p), handle_(handle), failures_(std::move(failures)), results_(c.results()),
        stream_(c.stream()), left_{c.held(), {c.copies().begin(), c.copies().end()}} {}

  // The memory belongs to the operation until its end, also if nobody wants its outcome.
  ~Pending() override {
    if (completed_) {
      lib.work_free(handle_);
      return;
    }
    auto* last = new Last{handle_, std::move(left_), stream_};
    auto e = SERRY_INIT(serry_error);
    if (lib.on_done(handle_, &Last::ended, last, &e) != SERRY_OK) delete last;
  }

  const serry_result& outcome() override {
    wait(kNoTimeout);
    return result_;
  }

  bool wait(Milliseconds timeout) override {
    if (!settled()) settle(nanoseconds(timeout));
    if (exception_) {
      if (!handling) lib.wait(handle_, 0, nullptr, nullptr); // a callback may have seen it first: from here on it has been returned
      std::rethrow_exception(exception_);
    }
    if (copied_) copied_->block(c10::impl::VirtualGuardImpl(copied_->device_type()).getStream(copied_->device()));
    return true;
  }
  void synchronize() override { wait(kNoTimeout); }

  bool isCompleted() override {
    if (!settled() && lib.done(handle_)) settle(Look);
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
    auto e = SERRY_INIT(serry_error);
    auto self = c10::intrusive_ptr<Pending>::reclaim_copy(this);
    if (lib.on_done(handle_, &Pending::ended, self.get(), &e) == SERRY_OK) self.release();
    else settle(0);
    return future_;
  }

 private:
  // Left is what has to live until the end, and be done there.
  struct Left {
    std::vector<at::Tensor> tensors;
    c10::SmallVector<Copy, 1> copies;
  };
  struct Last {
    serry_work handle;
    Left left;
    std::optional<c10::Stream> stream;
    static void ended(void* arg) noexcept {
      const Callback here;
      if (!here) return;
      const std::unique_ptr<Last> self(static_cast<Last*>(arg));
      if (lib.wait(self->handle, Look, nullptr, nullptr) == SERRY_OK) bring(self->left.copies, self->stream);
      lib.work_free(self->handle);
    }
  };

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
    Left left;
    {
      std::unique_lock lock(mutex_);
      if (settling_) {
        if (timeout != Look) cv_.wait(lock, [&] { return completed_; });
        return;
      }
      settling_ = true;
      std::swap(left, left_);
    }
    std::exception_ptr failed;
    if (code != SERRY_OK) failed = serry::exception(e, failures_.get());
    else try {
      result_ = r;
      if (!left.copies.empty()) {
        bring(left.copies, stream_);
        if (stream_) copied_.emplace(stream_->device_type()), copied_->record(*stream_);
      }
    } catch (...) {
      failed = std::current_exception();
    }
    finish(failed);
    complete();
  }

  // complete ends the future, if there is one.
  void complete() {
    {
      const std::lock_guard lock(mutex_);
      if (!future_ || std::exchange(told_, true)) return;
    }
    const c10::OptionalStreamGuard guard(stream_);
    if (exception_) future_->setError(exception_);
    else future_->markCompleted(c10::IValue(results_));
  }

  const serry_work handle_;
  const std::shared_ptr<Failures> failures_;
  const std::vector<at::Tensor> results_;
  const std::optional<c10::Stream> stream_;
  Left left_;
  std::optional<c10::Event> copied_;
  c10::intrusive_ptr<c10::ivalue::Future> future_;
  bool settling_ = false, told_ = false;
};

// Several is the Work of operations that were issued together.
class Several final : public c10d::Work {
 public:
  Several(int rank, std::vector<c10::intrusive_ptr<c10d::Work>> works) : Work(rank, c10d::OpType::COALESCED), works_(std::move(works)) {}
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
    for (const auto& w : works_) all.push_back(w->getFuture());
    auto first = c10::collectAll(all);
    return first->then([works = works_](c10::ivalue::Future& f) {
      std::vector<at::Tensor> tensors;
      for (const auto& w : works) {
        if (auto e = w->exception()) std::rethrow_exception(e);
        for (auto& t : w->result()) tensors.push_back(std::move(t));
      }
      return c10::IValue(tensors);
    }, c10::ListType::ofTensors());
  }

 private:
  std::vector<c10::intrusive_ptr<c10d::Work>> works_;
};

} // namespace serry
