// The operations of the backend: what torch calls them, what it passes, and how the library sees that.
#include "backend.hpp"

#include "profiling.hpp"
#include "rollcall.hpp"

namespace serry {

namespace {

// piece is the r-th of n equal parts of b.
serry_buffer piece(serry_buffer b, int r, int n) {
  const auto bytes = b.bytes / n;
  return {static_cast<char*>(b.data) + r * bytes, bytes};
}

// alike is the type of all tensors, or that of bytes if they differ.
at::ScalarType alike(const Tensors& ts) {
  for (const auto& t : ts)
    if (t.scalar_type() != ts[0].scalar_type()) return at::kByte;
  return ts.empty() ? at::kByte : ts[0].scalar_type();
}

std::string shape(const at::Tensor& t) { return c10::str(t.scalar_type(), " ", t.sizes()); }

} // namespace

#define SERRY_EXPECT(condition, ...) TORCH_CHECK(condition, here(__func__), __VA_ARGS__)

WorkPtr Backend::broadcast(Tensors& tensors, const c10d::BroadcastOptions& o) {
  SERRY_EXPECT(tensors.size() == 1, "expected one tensor, but got ", tensors.size());
  SERRY_EXPECT(o.rootRank >= 0 && o.rootRank < ranks_, "invalid root rank ", o.rootRank);
  Call c(SERRY_OP_BROADCAST);
  c.moves(tensors[0].scalar_type());
  c.call.root = static_cast<int32_t>(o.rootRank);
  if (o.rootRank == getRank()) c.both(tensors[0], Echo);
  else c.out(tensors[0]);
  return issue(c, o.asyncOp, o.timeout);
}

WorkPtr Backend::allreduce(Tensors& tensors, const c10d::AllreduceOptions& o) {
  SERRY_EXPECT(tensors.size() == 1, "expected one tensor, but got ", tensors.size());
  if (tensors[0].is_sparse()) return sparse(tensors[0], o);
  Call c(SERRY_OP_ALL_REDUCE);
  c.reduces(tensors[0].scalar_type(), o.reduceOp);
  c.both(tensors[0]);
  return issue(c, o.asyncOp, o.timeout);
}

WorkPtr Backend::allreduce_coalesced(Tensors& tensors, const c10d::AllreduceCoalescedOptions& o) {
  SERRY_EXPECT(!tensors.empty(), "expected at least one tensor");
  Call c(SERRY_OP_ALL_REDUCE);
  c.reduces(tensors[0].scalar_type(), o.reduceOp);
  for (const auto& t : tensors) {
    SERRY_EXPECT(t.scalar_type() == tensors[0].scalar_type() && t.device() == tensors[0].device(),
                 "all tensors must have the same dtype and device, but got ", tensors[0].toString(), " and ", t.toString());
    c.both(t);
  }
  return issue(c, o.asyncOp, o.timeout);
}

// Sparse tensors: each rank gets the indices and values of all, and adds them up in the order of the ranks. How many a rank has is
// known only after a first exchange, so this runs to its end here, also if the caller would not wait.
WorkPtr Backend::sparse(at::Tensor& t, const c10d::AllreduceOptions& o) {
  SERRY_EXPECT(o.reduceOp == c10d::ReduceOp::SUM, "sparse tensors support only ReduceOp.SUM");
  SERRY_EXPECT(t.dim() <= 8, "a sparse tensor may have at most 8 dimensions, but got ", t.dim());
  const int n = ranks_;
  const Profiled profiled("serry:sparse_all_reduce", [&] { return Tensors{t}; });
  auto done = c10::make_intrusive<Ended>(getRank(), n, c10d::OpType::_ALLREDUCE_SPARSE, profiled, Tensors{t});
  Order::drain(key()); // an earlier collective may be writing to the values
  const auto mine = t.coalesce();
  const auto indices = mine.indices().contiguous(), values = mine.values().contiguous();
  auto about = at::zeros({12}, at::kLong), all = at::zeros({n, 12}, at::kLong);
  auto* a = about.mutable_data_ptr<int64_t>();
  a[0] = indices.size(1), a[1] = t.sparse_dim(), a[2] = t.dense_dim(), a[3] = static_cast<int64_t>(t.scalar_type());
  std::copy(t.sizes().begin(), t.sizes().end(), a + 4);
  const auto exchange = [&](const at::Tensor& in, const at::Tensor& out, const std::vector<int64_t>& rows) {
    Call c(SERRY_OP_ALL_GATHER);
    c.in_reduction = true;
    c.moves(in.scalar_type());
    c.in(in), c.out(out);
    for (const auto r : rows) c.out_part(out.size(0) ? r * (out.nbytes() / out.size(0)) : 0);
    return issue(c, false, o.timeout);
  };
  exchange(about, all, {});
  std::vector<int64_t> rows;
  int64_t sum = 0;
  for (int r = 0; r < n; r++) {
    const auto* b = all.const_data_ptr<int64_t>() + 12 * r;
    if (b[3] == 0 && b[1] == 0) { // lost: nothing of it
      rows.push_back(0);
      continue;
    }
    SERRY_EXPECT(std::equal(a + 1, a + 12, b + 1), "the tensor of group rank ", r, " differs in shape or dtype from this rank's, ", shape(t));
    rows.push_back(b[0]), sum += b[0];
  }
  auto where = at::empty({sum, t.sparse_dim()}, indices.options());
  auto sizes = values.sizes().vec();
  sizes[0] = sum;
  auto what = at::empty(sizes, values.options());
  exchange(indices.t().contiguous(), where, rows);
  auto w = exchange(values, what, rows);
  const at::NoGradGuard plain;
  t.copy_(at::sparse_coo_tensor(where.t(), what, t.sizes()).coalesce());
  *done->ending() = static_cast<Outcome&>(*w).outcome();
  done->end();
  return done;
}

WorkPtr Backend::reduce(Tensors& tensors, const c10d::ReduceOptions& o) {
  SERRY_EXPECT(tensors.size() == 1, "expected one tensor, but got ", tensors.size());
  SERRY_EXPECT(o.rootRank >= 0 && o.rootRank < ranks_, "invalid root rank ", o.rootRank);
  Call c(SERRY_OP_REDUCE);
  c.reduces(tensors[0].scalar_type(), o.reduceOp);
  c.call.root = static_cast<int32_t>(o.rootRank);
  if (o.rootRank == getRank()) c.both(tensors[0]);
  else c.in(tensors[0]);
  return issue(c, o.asyncOp, o.timeout);
}

// SERRY_EXPECT_LIST checks a list that has a tensor for every rank, all like another one.
#define SERRY_EXPECT_LIST(list, like, what)                                                                                      \
  SERRY_EXPECT((list).size() == static_cast<size_t>(ranks_), "expected ", ranks_, " " what " tensors, one per rank, but got ",     \
               (list).size());                                                                                                   \
  for (const auto& t : (list))                                                                                                   \
  SERRY_EXPECT(t.scalar_type() == (like).scalar_type() && t.sizes() == (like).sizes(), "every " what " tensor must be ", \
               shape(like), ", but one is ", shape(t))

WorkPtr Backend::allgather(std::vector<Tensors>& outs, Tensors& ins, const c10d::AllgatherOptions& o) {
  SERRY_EXPECT(ins.size() == 1 && outs.size() == 1, "expected one input and one list of outputs");
  SERRY_EXPECT(outs[0].size() == static_cast<size_t>(ranks_), "expected ", ranks_, " output tensors, one per rank, but got ", outs[0].size());
  const auto& mine = outs[0][getRank()];
  SERRY_EXPECT(mine.sizes() == ins[0].sizes(), "this rank's output must match its input, ", shape(ins[0]), ", but is ", shape(mine));
  Call c(SERRY_OP_ALL_GATHER);
  c.moves(ins[0].scalar_type());
  c.in(ins[0]);
  const bool even = std::all_of(outs[0].begin(), outs[0].end(), [&](auto& t) { return t.numel() == mine.numel(); });
  for (const auto& t : outs[0]) {
    SERRY_EXPECT(t.scalar_type() == ins[0].scalar_type(), "the outputs must have the dtype of the input, ", ins[0].scalar_type(), ", but one is ", shape(t));
    c.out(t);
    if (!even) c.out_part(t.nbytes());
  }
  return issue(c, o.asyncOp, o.timeout);
}

WorkPtr Backend::allgather_coalesced(std::vector<Tensors>& outs, Tensors& ins, const c10d::AllgatherOptions& o) {
  SERRY_EXPECT(!ins.empty(), "expected at least one tensor");
  SERRY_EXPECT(outs.size() == static_cast<size_t>(ranks_), "expected ", ranks_, " lists of outputs, one per rank, but got ", outs.size());
  Call c(SERRY_OP_ALL_GATHER);
  c.moves(alike(ins));
  for (const auto& t : ins) c.in(t);
  for (const auto& of : outs) {
    SERRY_EXPECT(of.size() == ins.size(), "expected ", ins.size(), " outputs per rank, one per input, but got ", of.size());
    for (size_t i = 0; i < of.size(); i++) {
      SERRY_EXPECT(of[i].scalar_type() == ins[i].scalar_type() && of[i].sizes() == ins[i].sizes(), "output ", i, " is ", shape(of[i]),
                   ", but its input is ", shape(ins[i]));
      c.out(of[i]);
    }
  }
  return issue(c, o.asyncOp, o.timeout);
}

WorkPtr Backend::SERRY_ALL_GATHER_SINGLE(at::Tensor& out, at::Tensor& in, const c10d::AllgatherOptions& o) {
  SERRY_EXPECT(out.scalar_type() == in.scalar_type() && out.numel() == in.numel() * ranks_, "the output must have the dtype of the input and ", ranks_,
               " times its elements. The input is ", shape(in), ", and the output is ", shape(out));
  Call c(SERRY_OP_ALL_GATHER);
  c.moves(in.scalar_type());
  c.in(in), c.out(out);
  return issue(c, o.asyncOp, o.timeout);
}

WorkPtr Backend::SERRY_ALL_GATHER_SINGLE_COALESCED(Tensors& outs, Tensors& ins, const c10d::AllgatherOptions& o) {
  SERRY_EXPECT(!ins.empty() && outs.size() == ins.size(), "expected one output per input, but got ", outs.size(), " outputs and ", ins.size(), " inputs");
  Call c(SERRY_OP_ALL_GATHER);
  c.moves(alike(ins));
  c10::SmallVector<serry_buffer, 8> whole;
  for (size_t i = 0; i < ins.size(); i++) {
    SERRY_EXPECT(outs[i].scalar_type() == ins[i].scalar_type() && outs[i].numel() == ins[i].numel() * ranks_, "output ", i, " must hold ",
                 ranks_, " times its input, ", shape(ins[i]), ", but is ", shape(outs[i]));
    c.in(ins[i]), whole.push_back(c.memory(outs[i], Write));
  }
  for (int r = 0; r < ranks_; r++)
    for (const auto b : whole) c.out(piece(b, r, ranks_));
  return issue(c, o.asyncOp, o.timeout);
}

WorkPtr Backend::gather(std::vector<Tensors>& outs, Tensors& ins, const c10d::GatherOptions& o) {
  SERRY_EXPECT(ins.size() == 1, "expected one input, but got ", ins.size());
  SERRY_EXPECT(o.rootRank >= 0 && o.rootRank < ranks_, "invalid root rank ", o.rootRank);
  Call c(SERRY_OP_GATHER);
  c.moves(ins[0].scalar_type());
  c.call.root = static_cast<int32_t>(o.rootRank);
  c.in(ins[0]);
  if (o.rootRank == getRank()) {
    SERRY_EXPECT(outs.size() == 1, "expected one list of outputs on the root, but got ", outs.size());
    SERRY_EXPECT_LIST(outs[0], ins[0], "output");
    for (const auto& t : outs[0]) c.out(t);
  } else {
    SERRY_EXPECT(outs.empty(), "only the root, group rank ", o.rootRank, ", may pass outputs");
  }
  return issue(c, o.asyncOp, o.timeout);
}

WorkPtr Backend::SERRY_GATHER_SINGLE(at::Tensor& out, at::Tensor& in, const c10d::GatherOptions& o) {
  SERRY_EXPECT(o.rootRank >= 0 && o.rootRank < ranks_, "invalid root rank ", o.rootRank);
  Call c(SERRY_OP_GATHER);
  c.moves(in.scalar_type());
  c.call.root = static_cast<int32_t>(o.rootRank);
  c.in(in);
  if (o.rootRank == getRank()) {
    SERRY_EXPECT(out.scalar_type() == in.scalar_type() && out.numel() == in.numel() * ranks_, "the output must have the dtype of the input and ", ranks_,
                 " times its elements. The input is ", shape(in), ", and the output is ", shape(out));
    c.out(out);
  }
  return issue(c, o.asyncOp, o.timeout);
}

WorkPtr Backend::scatter(Tensors& outs, std::vector<Tensors>& ins, const c10d::ScatterOptions& o) {
  SERRY_EXPECT(outs.size() == 1, "expected one output, but got ", outs.size());
  SERRY_EXPECT(o.rootRank >= 0 && o.rootRank < ranks_, "invalid root rank ", o.rootRank);
  Call c(SERRY_OP_SCATTER);
  c.moves(outs[0].scalar_type());
  c.call.root = static_cast<int32_t>(o.rootRank);
  if (o.rootRank == getRank()) {
    SERRY_EXPECT(ins.size() == 1, "expected one list of inputs on the root, but got ", ins.size());
    SERRY_EXPECT_LIST(ins[0], outs[0], "input");
    for (const auto& t : ins[0]) c.in(t);
  } else {
    SERRY_EXPECT(ins.empty(), "only the root, group rank ", o.rootRank, ", may pass inputs");
  }
  c.out(outs[0]);
  return issue(c, o.asyncOp, o.timeout);
}

WorkPtr Backend::reduce_scatter(Tensors& outs, std::vector<Tensors>& ins, const c10d::ReduceScatterOptions& o) {
  SERRY_EXPECT(outs.size() == 1 && ins.size() == 1, "expected one output and one list of inputs");
  SERRY_EXPECT(ins[0].size() == static_cast<size_t>(ranks_), "expected ", ranks_, " inputs, one per rank, but got ", ins[0].size());
  const auto& mine = ins[0][getRank()];
  SERRY_EXPECT(mine.sizes() == outs[0].sizes(), "the output must match this rank's input, ", shape(mine), ", but is ", shape(outs[0]));
  Call c(SERRY_OP_REDUCE_SCATTER);
  c.reduces(outs[0].scalar_type(), o.reduceOp);
  const bool even = std::all_of(ins[0].begin(), ins[0].end(), [&](auto& t) { return t.nbytes() == outs[0].nbytes(); });
  for (const auto& t : ins[0]) {
    SERRY_EXPECT(t.scalar_type() == outs[0].scalar_type(), "the inputs must have the dtype of the output, ", outs[0].scalar_type(), ", but one is ",
                 shape(t));
    const auto b = c.memory(t, Read);
    c.in(b);
    if (!even) c.in_part(b.bytes);
  }
  c.out(outs[0]);
  return issue(c, o.asyncOp, o.timeout);
}

WorkPtr Backend::SERRY_REDUCE_SCATTER_SINGLE(at::Tensor& out, at::Tensor& in, const c10d::ReduceScatterOptions& o) {
  SERRY_EXPECT(out.scalar_type() == in.scalar_type() && in.numel() == out.numel() * ranks_, "the input must have the dtype of the output and ", ranks_,
               " times its elements. The output is ", shape(out), ", and the input is ", shape(in));
  Call c(SERRY_OP_REDUCE_SCATTER);
  c.reduces(in.scalar_type(), o.reduceOp);
  c.in(in), c.out(out);
  return issue(c, o.asyncOp, o.timeout);
}

WorkPtr Backend::SERRY_REDUCE_SCATTER_SINGLE_COALESCED(Tensors& outs, Tensors& ins, const c10d::ReduceScatterOptions& o) {
  SERRY_EXPECT(!ins.empty() && outs.size() == ins.size(), "expected one output per input, but got ", outs.size(), " outputs and ", ins.size(), " inputs");
  Call c(SERRY_OP_REDUCE_SCATTER);
  c.reduces(ins[0].scalar_type(), o.reduceOp);
  c10::SmallVector<serry_buffer, 8> whole;
  for (size_t i = 0; i < ins.size(); i++) {
    SERRY_EXPECT(ins[i].scalar_type() == ins[0].scalar_type(), "all tensors must have the same dtype, but got ", shape(ins[0]), " and ",
                 shape(ins[i]));
    SERRY_EXPECT(outs[i].scalar_type() == ins[i].scalar_type() && ins[i].numel() == outs[i].numel() * ranks_, "input ", i, " must hold ",
                 ranks_, " times its output, ", shape(outs[i]), ", but is ", shape(ins[i]));
    whole.push_back(c.memory(ins[i], Read)), c.out(outs[i]);
  }
  for (int r = 0; r < ranks_; r++)
    for (const auto b : whole) c.in(piece(b, r, ranks_));
  return issue(c, o.asyncOp, o.timeout);
}

WorkPtr Backend::alltoall(Tensors& outs, Tensors& ins, const c10d::AllToAllOptions& o) {
  const auto n = static_cast<size_t>(ranks_);
  SERRY_EXPECT(outs.size() == n && ins.size() == n, "expected ", n, " inputs and outputs, one per rank, but got ", ins.size(), " and ", outs.size());
  Call c(SERRY_OP_ALL_TO_ALL);
  c.moves(ins[0].scalar_type());
  for (size_t r = 0; r < n; r++) {
    SERRY_EXPECT(ins[r].scalar_type() == ins[0].scalar_type() && outs[r].scalar_type() == ins[0].scalar_type(),
                 "all tensors must have the same dtype, but got ", shape(ins[0]), ", ", shape(ins[r]), " and ", shape(outs[r]));
    c.in(ins[r]), c.in_part(ins[r].nbytes());
    c.out(outs[r]), c.out_part(outs[r].nbytes());
  }
  return issue(c, o.asyncOp, o.timeout);
}

WorkPtr Backend::SERRY_ALL_TO_ALL_SINGLE(at::Tensor& out, at::Tensor& in, std::vector<int64_t>& out_splits, std::vector<int64_t>& in_splits,
                               const c10d::AllToAllOptions& o) {
  SERRY_EXPECT(out.scalar_type() == in.scalar_type(), "input and output must have the same dtype, but got ", shape(in), " and ", shape(out));
  Call c(SERRY_OP_ALL_TO_ALL);
  c.moves(in.scalar_type());
  c.in(in), c.out(out);
  const auto parts = [&](const at::Tensor& t, const std::vector<int64_t>& splits, const char* which, auto add) {
    const auto rows = t.dim() ? t.size(0) : 1;
    if (splits.empty()) {
      TORCH_CHECK(rows % ranks_ == 0, here("all_to_all_single"), "the ", which, "'s first dimension, ", rows, ", cannot be split evenly over ", ranks_, " ranks");
      for (int r = 0; r < ranks_; r++) add(t.nbytes() / ranks_);
      return;
    }
    TORCH_CHECK(splits.size() == static_cast<size_t>(ranks_), here("all_to_all_single"), "expected ", ranks_, " ", which, " splits, one per rank, but got ", splits.size());
    int64_t sum = 0;
    for (const auto s : splits) {
      TORCH_CHECK(s >= 0, here("all_to_all_single"), "the ", which, " splits ", at::IntArrayRef(splits), " must not be negative");
      sum += s, add(rows ? s * (t.nbytes() / rows) : 0);
    }
    TORCH_CHECK(sum == rows, here("all_to_all_single"), "the ", which, " splits ", at::IntArrayRef(splits), " add up to ", sum, ", but its first dimension is ", rows);
  };
  if (in_splits.empty() && out_splits.empty()) {
    SERRY_EXPECT(in.nbytes() == out.nbytes(), "without splits, input and output must have the same size, but got ", shape(in), " and ", shape(out));
    SERRY_EXPECT((in.dim() ? in.size(0) : 1) % ranks_ == 0, "the first dimension of ", shape(in), " cannot be split evenly over ", ranks_, " ranks");
    return issue(c, o.asyncOp, o.timeout);
  }
  parts(in, in_splits, "input", [&](uint64_t b) { c.in_part(b); });
  parts(out, out_splits, "output", [&](uint64_t b) { c.out_part(b); });
  return issue(c, o.asyncOp, o.timeout);
}

// to_self leaves a message to endCoalescing.
WorkPtr Backend::to_self(c10d::OpType type, const at::Tensor& t, int tag) {
  const bool sends = type == c10d::OpType::SEND;
  (sends ? loopback_.sends : loopback_.receives).emplace_back(tag, t);
  const Profiled profiled(sends ? "serry:send" : "serry:recv", [&] { return Tensors{t}; });
  auto w = c10::make_intrusive<Ended>(getRank(), ranks_, type, profiled, Tensors{t});
  w->ending()->peer = getRank();
  w->end();
  return w;
}

WorkPtr Backend::send(Tensors& tensors, int to, int tag) {
  SERRY_EXPECT(tensors.size() == 1, "expected one tensor, but got ", tensors.size());
  SERRY_EXPECT(to >= 0 && to < ranks_, "invalid destination rank ", to);
  SERRY_EXPECT(tag >= 0, "the tag must not be negative, but got ", tag);
  if (together_ && to == getRank()) return to_self(c10d::OpType::SEND, tensors[0], tag);
  Call c(SERRY_OP_SEND);
  c.moves(tensors[0].scalar_type());
  c.call.flags = SERRY_SEND_CONFIRM | SERRY_TIMEOUT_FROM_WAIT;
  c.call.root = to, c.call.tag = static_cast<uint32_t>(tag);
  c.in(tensors[0]);
  return issue(c, true, c10d::kUnsetTimeout);
}

WorkPtr Backend::recv(Tensors& tensors, int from, int tag) {
  SERRY_EXPECT(tensors.size() == 1, "expected one tensor, but got ", tensors.size());
  SERRY_EXPECT(from == SERRY_ANY_RANK || (from >= 0 && from < ranks_), "invalid source rank ", from);
  SERRY_EXPECT(tag >= 0, "the tag must not be negative, but got ", tag);
  if (together_ && from == getRank()) return to_self(c10d::OpType::RECV, tensors[0], tag);
  Call c(SERRY_OP_RECV);
  c.moves(tensors[0].scalar_type());
  c.call.flags = SERRY_RECV_SHORTER | SERRY_TIMEOUT_FROM_WAIT;
  c.call.root = from, c.call.tag = static_cast<uint32_t>(tag);
  c.out(tensors[0]);
  return issue(c, true, c10d::kUnsetTimeout);
}

WorkPtr Backend::barrier(const c10d::BarrierOptions& o) {
  Call c(SERRY_OP_BARRIER);
  return issue(c, o.asyncOp, o.timeout);
}

// A barrier that names late ranks and evicts nobody. The sentences are those that users of gloo look for.
//
// The roll is called twice (rollcall.hpp), and a collective follows. In a group that raises, a death may have ended the roll call on some
// ranks only, and then fails that on the others. In one that continues, it makes the survivors' active_ranks equal.
//
// A rank that has voted and gets no verdict within the group's timeout enters that collective too, which evicts the stopped coordinator.
// It is one that no program calls, so it cannot complete with the next collective of a rank that has raised.
void Backend::monitoredBarrier(const c10d::BarrierOptions& o, bool all) {
  may_wait();
  const auto limit = std::min(o.timeout.count() >= 0 ? o.timeout : options_->timeout, Longest);
  const auto scope = is_subgroup() ? c10::str(" (these are ranks in group ", settings_.name, ", not global ranks)") : "";
  TORCH_CHECK(limit.count() > 0, "serry: Rank ", getRank(), " timed out in monitoredBarrier: the timeout is 0", scope);
  const auto now = info();
  recount();
  if (const auto error = stop(false)) std::rethrow_exception(error);
  const uint32_t first = monitored_.fetch_add(2);
  // No user's tag, nor Parting's. Who comes late finds the verdict of its own barrier. Each entry begins far from the others, where
  // failed barriers may have left words.
  const auto tag = [&](uint32_t round) { return 0x80000000u | static_cast<uint32_t>((since_ * 0x9e3779b1u + round) % 0x7fffffffu); };
  const std::chrono::nanoseconds timeout(std::max<int64_t>(timeout_.load(), now.timeout));
  RollCall arrival(handle(), *state_, now, tag(first), limit);
  RollCall vote(handle(), *state_, now, tag(first + 1), limit, std::min(std::chrono::ceil<Milliseconds>(timeout), Longest));
  for (RollCall* const roll : {&arrival, &vote}) {
    RollCall& call = *roll;
    const auto late = call.run(all);
    if (!late && roll == &vote) break;
    if (!late) vote.decline();
    TORCH_CHECK(late, "serry: Rank ", getRank(), " timed out in monitoredBarrier: rank ", call.coordinator(), " did not answer in ", 2 * limit.count(), " ms", scope);
    if (late->empty()) continue;
    const auto who = c10::str(all ? "Ranks " : "Rank ", c10::Join(", ", *late), " failed to pass monitoredBarrier in ", limit.count(), " ms", scope);
    TORCH_CHECK(getRank() == call.coordinator(), "serry: Rank ", getRank(), " successfully reached monitoredBarrier, but received errors while waiting for send/recv from rank ", call.coordinator(), ": ", who);
    TORCH_CHECK(false, "serry: ", who);
  }
  Call c(SERRY_OP_ALL_REDUCE);
  c.call.dtype = SERRY_U16, c.call.reduce = SERRY_BXOR;
  c.in(serry_buffer{}), c.out(serry_buffer{});
  const auto w = submit(c, true, c10d::kUnsetTimeout);
  --issued_;
  if (now.mode == SERRY_RAISE) w->getFuture()->wait(); // unlike wait, this leaves a loss for the next collective too, as a failed roll call does
  else w->wait(kNoTimeout);
  if (const auto error = w->exception()) std::rethrow_exception(error);
}

// An exception may have kept an earlier one from its end.
void Backend::startCoalescing() { together_ = true, issued_together_.clear(), loopback_ = {}; }

WorkPtr Backend::endCoalescing() {
  SERRY_EXPECT(together_, "startCoalescing was not called");
  together_ = false;
  const bool has_own = !loopback_.sends.empty() || !loopback_.receives.empty();
  if (has_own) std::exchange(loopback_, {}).deliver(here("batch_isend_irecv"));
  return c10::make_intrusive<Several>(getRank(), std::exchange(issued_together_, {}));
}

} // namespace serry
