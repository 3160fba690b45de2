// How the backend hands an operation to the library: at once, in its turn, in a graph, or not at all after a loss.
#include "backend.hpp"

#include "profiling.hpp"

namespace serry {

namespace {

struct Name {
  c10d::OpType type;
  const char* title; // for profilers
  const char* collective; // NCCL's name in a trace
};

Name name(const serry_call& call) {
  switch (call.op) {
    case SERRY_OP_ALL_REDUCE: return {c10d::OpType::ALLREDUCE, "serry:all_reduce", "allreduce"};
    case SERRY_OP_ALL_GATHER: return {c10d::OpType::ALLGATHER, "serry:all_gather", "all_gather"};
    case SERRY_OP_ALL_TO_ALL: return {c10d::OpType::ALLTOALL, "serry:all_to_all", "all_to_all"};
    case SERRY_OP_BROADCAST: return {c10d::OpType::BROADCAST, "serry:broadcast", "broadcast"};
    case SERRY_OP_REDUCE: return {c10d::OpType::REDUCE, "serry:reduce", "reduce"};
    case SERRY_OP_REDUCE_SCATTER: return {c10d::OpType::REDUCE_SCATTER, "serry:reduce_scatter", "reduce_scatter"};
    case SERRY_OP_GATHER: return {c10d::OpType::GATHER, "serry:gather", "gather"};
    case SERRY_OP_SCATTER: return {c10d::OpType::SCATTER, "serry:scatter", "scatter"};
    case SERRY_OP_SEND: return {c10d::OpType::SEND, "serry:send", "send"};
    case SERRY_OP_RECV:
      if (call.root == SERRY_ANY_RANK) return {c10d::OpType::RECVANYSOURCE, "serry:recvAnySource", "recv"};
      return {c10d::OpType::RECV, "serry:recv", "recv"};
    default: return {c10d::OpType::BARRIER, "serry:barrier", "barrier"};
  }
}

} // namespace

// A newcomer cannot know how far the others have counted, so all begin anew where it enters.
void Backend::recount() {
  const uint64_t last = entry();
  if (since_ == last) return;
  since_ = last, issued_ = 0, monitored_ = 0, attendance().reset();
  if (stopping().has_loss() && open()) stopping().joined(info().active);
}

void Backend::check_device(c10::Device device) const {
  const auto bound = getBoundDeviceId();
  TORCH_CHECK(!bound || *bound == device, "serry: the tensor is on ", device, ", but this group was created with device_id=", *bound,
              ". Move the tensor, or call torch.cuda.set_device before creating it");
}

// stop returns the error for the next operation if the group stays failed.
std::exception_ptr Backend::stop(bool collective) {
  if (C10_LIKELY(!stopping().has_loss())) return nullptr;
  recount();
  if (collective && stopping().continues) {
    const auto loss = attendance().refusal();
    return loss ? exception(*loss, state_.get()) : nullptr;
  }
  const auto loss = stopping().loss(collective);
  if (!loss) return nullptr;
  if (stopping().stops()) return stopped(*loss, *state_);
  static std::atomic<bool> warned = false;
  if (collective && stopping().choice == Choice::None && !warned.exchange(true))
    TORCH_WARN("serry: rank ", world()->rank, " goes on without a lost rank, whose part is missing from all later collectives. ",
               "Choose what a loss does with SERRY_ON_FAILURE or serry.Options(on_failure=...): \"stop\" keeps the group failed, ",
               "as a sharded model needs, and \"raise\" goes on without this warning");
  return nullptr;
}

std::exception_ptr Backend::stop(const Call& c) {
  if (C10_UNLIKELY(forgiven().any())) {
    const auto loss = forgiven().check(c.in_reduction ? int{SERRY_OP_ALL_REDUCE} : int{c.call.op});
    if (loss) return exception(*loss, state_.get());
  }
  return stop(c.call.op < SERRY_OP_SEND);
}

WorkPtr Backend::issue(Call& c, bool later, Milliseconds timeout) {
  if (C10_UNLIKELY(c.captured())) return capture(c, timeout);
  const bool message = c.call.op >= SERRY_OP_SEND;
  if (message) ++messages_;
  if (C10_LIKELY(!at::hasCallbacks())) return extended(c, later, timeout);
  recount();
  const auto [group, description] = labels();
  Described d{name(c.call).collective, group, description, getRank(), ranks_};
  d.sequence = static_cast<int64_t>(message ? messages_.load() : issued_ + 1), d.message = message;
  d.measure(c.inputs(), c.results());
  return recorded(d, [&] { return extended(c, later, timeout); });
}

// extended submits an operation with the ephemeral timeouts that are in force.
WorkPtr Backend::extended(Call& c, bool later, Milliseconds timeout) {
  if (C10_LIKELY(!extensions_.any())) return submit(c, later, timeout);
  const std::chrono::nanoseconds own(timeout_ ? timeout_.load() : about(handle()).timeout);
  const auto usual = timeout.count() > 0 ? std::min(timeout, Longest) : std::chrono::ceil<Milliseconds>(own);
  return extensions_.apply([&](Milliseconds more) { return submit(c, later, usual + more); });
}

// capture makes a collective a break in a graph. Each replay runs it to its end, also if the caller would not have waited, so a message
// cannot be one: a send would wait for a receive that comes later. The staging copies become part of the graph.
WorkPtr Backend::capture(Call& c, Milliseconds timeout) {
  if (c.call.op >= SERRY_OP_SEND) refuse_capture();
  check_device(c.stream()->device());
  c.staging.load();
  add_break([self = c10::intrusive_ptr<Backend>::reclaim_copy(this), captured = c.for_replay(), timeout] {
    Call again = captured;
    again.use_current_stream();
    self->issue(again, false, timeout);
  });
  c.staging.store();
  const auto [type, title, _] = name(c.call);
  auto w = c10::make_intrusive<Ended>(getRank(), ranks_, type, Profiled(title, [&] { return c.inputs(); }), c.results());
  w->captured = true;
  w->end();
  return w;
}

WorkPtr Backend::submit(Call& c, bool later, Milliseconds timeout) {
  const auto group = handle();
  may_wait();
  const auto [type, title, _] = name(c.call);
  const bool on_gpu = C10_UNLIKELY(c.stream());
  if (on_gpu) check_device(c.stream()->device());
  c.call.timeout = timeout.count() > 0 ? nanoseconds(timeout) : timeout_.load(std::memory_order_relaxed);
  if (c.call.op < SERRY_OP_SEND) recount(), ++issued_;
  serry_error e; // filled by the library if there is something to say
  e.size = sizeof e;
  const Profiled profiled(title, [&] { return c.inputs(); });
  const bool renumbered = C10_UNLIKELY(numbering().differs()), staged = C10_UNLIKELY(!c.staging.empty());
  if (renumbered) c.renumber(numbering());
  const bool collective = c.call.op < SERRY_OP_SEND;
  if (const auto error = stop(c)) {
    if (!later) std::rethrow_exception(error);
    auto w = c10::make_intrusive<Pending>(getRank(), ranks_, type, profiled, c, collective ? key() : GroupKey{}, state_);
    w->fail(error); // as the library does: other survivors may not have seen the loss yet, and must raise in the same call
    if (together_) issued_together_.push_back(w);
    return w;
  }
  if (C10_UNLIKELY(staged || on_gpu || (collective && Order::busy()))) {
    const auto own = about(group).timeout; // throws in a forked child, where Order must not be used
    const std::chrono::nanoseconds limit(std::max(c.call.timeout, own));
    const bool turn = !collective || Order::admit(key());
    const bool held = !turn || (staged && later) || (collective && state_->must_follow(c));
    if (held || later) c.detach(held);
    if (held) return enqueue(c, later, limit, profiled);
    c.staging.load();
  }
  if (!later) {
    auto w = c10::make_intrusive<Ended>(getRank(), ranks_, type, profiled, c.results());
    const auto need = state_->need(c.call.op, ranks_, getRank());
    int code = lib.run(group, &c.ready(), w->ending(), &e);
    w->end();
    if (C10_UNLIKELY(need)) code = attendance().check(*need, code, *w->ending(), e);
    if (need && code == SERRY_ERR_RANK_LOST) attendance().raised(*need);
    check(code, e, state_.get());
    if (renumbered) numbering().to_torch(*w->ending());
    if (staged) c.staging.store();
    return w;
  }
  serry_work handle = 0;
  if (const int code = lib.start(group, &c.ready(), &handle, &e)) {
    together_ = false, issued_together_.clear();
    check(code, e, state_.get());
  }
  auto w =
      c10::make_intrusive<Pending>(getRank(), ranks_, type, profiled, c, collective ? GroupKey{world_->group, group} : GroupKey{}, state_);
  w->started(handle);
  if (together_) issued_together_.push_back(w);
  return w;
}

// enqueue is the rest of submit for an operation that cannot go straight to the library.
WorkPtr Backend::enqueue(Call& c, bool later, std::chrono::nanoseconds timeout, const Profiled& profiled) {
  const auto group = key();
  auto w = c10::make_intrusive<Pending>(getRank(), ranks_, name(c.call).type, profiled, c, c.call.op < SERRY_OP_SEND ? group : GroupKey{},
                                        state_);
  w->enqueue(group.second, std::move(c), timeout);
  if (const auto refusal = w->refusal()) {
    together_ = false, issued_together_.clear();
    std::rethrow_exception(refusal);
  }
  if (later) {
    if (together_) issued_together_.push_back(w);
    return w;
  }
  try {
    w->wait(kNoTimeout);
  } catch (const c10::Error&) {
    if (!w->isCompleted()) lib.abort(group.second, c10::str("a collective timed out on global rank ", world_->rank).c_str(), nullptr);
    throw;
  } catch (...) { // the exception of a signal handler
    if (!w->isCompleted()) {
      ++state_->interrupts;
      lib.give_up(group.second, nullptr);
    }
    throw;
  }
  return w;
}

} // namespace serry
