// Dispatch and combine for serry.ep. Each half enters the library once, and the library keeps the order of the steps (steps.h).
// This file makes the tensors, and keeps them alive while the library uses them. Everything here runs with the GIL.
#pragma once

#include "allocator.hpp"
#include "backend.hpp"
#include "batch.hpp"
#include "profiling.hpp"
#include "rows.hpp"
#include "turn.hpp"

namespace serry {

// StepState is the part of a step that the library may use after Python has dropped it.
struct StepState : serry_step {
  explicit StepState(const Batch& b) : serry_step{}, shape(b.shape), device(b.device), tokens(b.tokens) { result.size = sizeof result; }
  ~StepState() {
    if (id) lib.step_forget(id);
    take_over(memory);
  }

  serry_ep_config shape;
  c10::Device device;
  int64_t tokens, ranks = 0;
  std::vector<int64_t> row_shape; // that of the received tensor, without its last dimension
  bool replayed = false, differentiated = false;
  at::Tensor host_counts, results, sums;
  std::array<at::Tensor, 3> blocks; // what the dispatch writes, until it has ended
  std::vector<int32_t> report; // the missing experts, the lost weights and the mark
  std::vector<std::function<void()>> on_arrival; // these must not refer to the step: the collector cannot see such a cycle
  py::object place = py::none(); // its group and sequence number, if it has begun under a profiler
};

// in_span calls f in the span "serry:name" of a place, unless that is None.
template <class F> auto in_span(const char* name, py::handle place, F f) {
  if (C10_LIKELY(place.is_none())) return f();
  const auto [group, sequence] = place.cast<std::pair<std::tuple<std::string, std::string, int, int>, int64_t>>();
  const auto& [title, description, rank, size] = group;
  at::RecordFunction span(at::RecordScope::USER_SCOPE);
  if (span.isActive()) span.before(c10::str("serry:", name));
  return recorded({name, title, description, rank, size, sequence}, f);
}

// Steps is the native part of a Channel, which owns it, and which makes its layers and its exceptions.
class Steps {
 public:
  Steps(py::handle channel, c10::intrusive_ptr<Backend> backend, serry_ep root, uintptr_t error)
      : channel(channel), backend(std::move(backend)), root_(root), error_(reinterpret_cast<serry_error*>(error)) {}

  // layer returns the serry_ep for a shape and its number of local experts. It throws ValueError if there can be none.
  std::pair<serry_ep, int64_t> layer(serry_ep_config shape) const {
    static const py::handle settings = PyUnicode_InternFromString("settings"), strict = PyUnicode_InternFromString("strict"),
                            stops = PyUnicode_InternFromString("stops"), layers = PyUnicode_InternFromString("layers");
    const py::object chosen = channel.attr(settings).attr(strict);
    shape.strict = py::bool_(chosen.is_none() ? channel.attr(stops)() : chosen);
    const py::bytes key(reinterpret_cast<const char*>(&shape), sizeof shape);
    auto found = py::reinterpret_borrow<py::object>(PyDict_GetItem(channel.attr(layers).ptr(), key.ptr()));
    if (!found) found = channel.attr("_make_layer")(key);
    if (py::isinstance<py::str>(found)) checks::refuse(checks::text(found));
    return found.cast<std::pair<serry_ep, int64_t>>();
  }

  // call enters the library, and throws the channel's exception for its error.
  void call(serry_steps_call& c, const StepState* s = nullptr) {
    if (s && !s->device.is_cpu() && root_) follow(s->device);
    int code;
    {
      const py::gil_scoped_release free;
      code = lib.steps(&c, error_);
    }
    started_ = std::max(started_, c.started);
    const auto interrupt = std::exchange(interruption, nullptr);
    const py::object failure = code && !interrupt ? channel.attr("_exception")() : py::object();
    sweep();
    if (interrupt) std::rethrow_exception(interrupt);
    if (!failure) return;
    PyErr_SetObject(py::type::handle_of(failure).ptr(), failure.ptr());
    throw py::error_already_set();
  }

  void call_on_all(uint32_t verb, const char* why = nullptr) {
    std::unique_lock entered(turn, std::defer_lock);
    if (verb != SERRY_STEPS_FINISH_COMBINES) entered.lock(); // any thread may destroy the buffer
    serry_steps_call c = {.verb = verb, .layer = root_, .why = why};
    if (root_) call(c);
  }

  // hold keeps a step alive for the library, from the next call on until it is over.
  void hold(const std::shared_ptr<StepState>& s) {
    if (std::ranges::find(open_, s) == open_.end()) open_.push_back(s);
  }

  // closed follows the closing of the root layer, which has ended all steps.
  void closed() { root_ = 0, sums = std::make_shared<SumMemory>(), sweep(); }

  serry_ep root() const { return root_ ? root_ : channel.attr("handle").cast<serry_ep>(); } // which raises after the end
  bool has_hooks() const {
    return std::ranges::any_of(open_, [](auto& s) { return s->phase != SERRY_STEP_RECEIVED; });
  }

  // sequence returns the next step's number. A joiner cannot know how far the others have counted, so all begin anew where it enters.
  uint64_t sequence() {
    if (const auto entry = backend->entry(); entry != entry_) entry_ = entry, before_entry_ = started_;
    return started_ - before_entry_ + 1;
  }

  // follow tells the library the current stream. Nothing else may do so, because this remembers the last one.
  void follow(c10::Device device) {
    const auto stream = stream_handle(current_stream(device));
    if (stream != stream_ && lib.ep_set_stream(root_, stream, nullptr) == SERRY_OK) stream_ = stream;
  }

  const py::handle channel;
  const c10::intrusive_ptr<Backend> backend;
  std::shared_ptr<SumMemory> sums = std::make_shared<SumMemory>();
  Turn turn;

 private:
  // sweep lets go of what the library no longer uses, and calls the functions that have waited for rows.
  void sweep() {
    std::vector<std::pair<std::shared_ptr<StepState>, std::function<void()>>> due;
    for (const auto& s : open_) {
      if (s->phase == SERRY_STEP_SENT) continue;
      for (const auto& f : s->on_arrival)
        if (s->arrived) due.emplace_back(s, f);
      s->on_arrival.clear(), s->blocks = {};
      if (s->phase == SERRY_STEP_OVER) s->sums.reset(), s->results.reset();
    }
    std::erase_if(open_, [](auto& s) { return s->phase == SERRY_STEP_OVER; });
    for (const auto& [_, f] : due) f();
  }

  serry_ep root_;
  serry_error* const error_;
  std::vector<std::shared_ptr<StepState>> open_;
  uint64_t started_ = 0, entry_ = 0, before_entry_ = 0, stream_ = 0;
};

// Step is what Python has of a step. It keeps the channel alive, so that its hooks work after the buffer was dropped.
class Step {
 public:
  Step(Steps& steps, const Batch& b)
      : channel(py::reinterpret_borrow<py::object>(steps.channel)), s(std::make_shared<StepState>(b)), steps_(steps) {}

  const py::object channel;
  const std::shared_ptr<StepState> s;

  serry_steps_call call(uint32_t verb, const char* why = nullptr) {
    const std::lock_guard entered(steps_.turn);
    serry_steps_call c = {.verb = verb, .step = s.get(), .why = why};
    steps_.call(c, s.get());
    return c;
  }

  // wait is the hook of a half.
  void wait(bool for_combine) {
    const bool sent = s->phase == SERRY_STEP_SENT, waits = sent || (for_combine && s->phase == SERRY_STEP_COMBINING);
    in_span(sent ? "dispatch" : "combine", waits ? s->place : py::none(),
            [&] { call(for_combine ? SERRY_STEPS_COMPLETE : SERRY_STEPS_ARRIVE); });
  }

  // dispatch returns the rows, their scales, their extra tensor and their counts. Only blocks can be sent without a wait.
  std::array<at::Tensor, 4> dispatch(const Batch& b, uint32_t experts, bool wait, std::string_view renumber, const Step* earlier) {
    const std::lock_guard entered(steps_.turn);
    serry_ep_batch batch = {.size = sizeof batch, .tokens = static_cast<uint32_t>(b.tokens), .layer = b.layer};
    serry_steps_call c = {.verb = SERRY_STEPS_DISPATCH, .layer = steps_.root(), .step = s.get()};
    c.earlier = earlier ? earlier->s->id : 0, c.batch = &batch;
    if (!b.device.is_cpu() && !b.replayed && capturing(current_stream(b.device))) refuse_capture();
    s->shape.experts = experts, s->replayed = b.replayed.has_value(), s->ranks = steps_.backend->size_now();
    const bool in_blocks = b.shape.layout == SERRY_EP_PADDED && !earlier, on_gpu = !b.device.is_cpu();
    int64_t local = 0;
    if (!b.invalid.empty()) batch.invalid = b.invalid.c_str();
    else try {
        if (!b.owners.empty() && b.owners.size() != experts)
          checks::refuse("owners must have a rank or -1 for each of the ", experts, " experts, but has ", b.owners.size());
        std::tie(c.layer, local) = steps_.layer(s->shape);
      } catch (const py::value_error& e) {
        return dispatch(Batch::refused(e.what(), b.shape.fp8), experts, wait, {}, nullptr);
      }
    batch.x = b.shape.combine_only ? nullptr : address(b.rows), batch.experts64 = address<int64_t>(b.ids);
    batch.weights = address<float>(b.weights), batch.extra[0] = address(b.extra), batch.extra[1] = address(b.scales);
    batch.renumber = reinterpret_cast<const int32_t*>(renumber.data()), batch.renumber_count = renumber.size() / 4;
    batch.owners = b.owners.empty() ? nullptr : b.owners.data();
    s->host_counts = at::empty({local}, at::kInt), s->counts = address<int32_t>(s->host_counts);
    std::array<at::Tensor, 3> blocks;
    serry_ep_destination into = {.size = sizeof into, .blocks = static_cast<uint32_t>(b.local), .column_major = b.column_major && !b.ue8m0};
    if (in_blocks && on_gpu) {
      blocks = b.replayed ? *b.replayed : b.blocks(), batch.into = &into;
      c.located = checks::is_aligned(b.rows) && checks::is_aligned(b.ids); // otherwise the library finds out what is wrong
      into.x = address(blocks[0]), into.scales = address<float>(blocks[1]), into.counts = address<int32_t>(blocks[2]);
    } else if (in_blocks && b.shape.fp8 && (b.column_major || b.ue8m0)) {
      blocks[1] = b.empty_scales(b.ue8m0, b.column_major);
      s->scales = address(blocks[1]), s->column_major = b.column_major, s->ue8m0 = b.ue8m0;
    }
    s->blocks = blocks, steps_.sequence(), steps_.hold(s);
    if (C10_UNLIKELY(at::hasCallbacks())) s->place = channel.attr("_place")();
    c.wait = wait && (s->place.is_none() || batch.invalid);
    in_span("dispatch_send", s->place, [&] { steps_.call(c, s.get()); });
    if (wait && !c.wait) this->wait(false);
    s->row_shape = in_blocks ? std::vector<int64_t>{b.local, b.shape.block_rows} : std::vector<int64_t>{s->rows.rows};
    if (in_blocks && on_gpu) return {blocks[0], blocks[1], {}, blocks[2]};
    const auto owner = take_over(s->memory);
    std::array<at::Tensor, 4> got = {{{}, blocks[1], {}, s->host_counts}};
    if (!b.shape.combine_only) got[0] = received(s->rows.x, b.received_type(), {b.shape.hidden}, owner);
    if (b.shape.fp8 && !got[1].defined()) got[1] = received(s->rows.scales, at::kFloat, {b.groups()}, owner);
    if (b.scales.defined()) got[1] = received(s->rows.extra[1], b.scales.scalar_type(), b.scales.sizes().slice(1), owner);
    if (b.extra.defined()) got[2] = received(s->rows.extra[0], b.extra.scalar_type(), b.extra.sizes().slice(1), owner);
    return got;
  }

  // results returns memory for the experts' results. On the host, a combine with zero_copy does not copy it.
  at::Tensor results() {
    const std::lock_guard entered(steps_.turn);
    serry_steps_call c = {.verb = SERRY_STEPS_RESULTS, .layer = layer_for_repeat(), .step = s.get()};
    steps_.hold(s), steps_.call(c, s.get());
    const auto owner = take_over(s->memory);
    if (!s->results.defined()) s->results = received(c.data, checks::RowTypes[s->shape.dtype - SERRY_F32], {s->shape.hidden}, owner);
    return s->results;
  }

  // Combine has the arguments of a combine. Only one of blocks has ids, out and zero_copy, and only there may weights not be None.
  struct Combine {
    const char* name;
    py::handle x, weights, ids = py::none(), out = py::none();
    bool linked = false; // the dispatch is in the graph of a backward pass
    bool wait = true, zero_copy = false, unsummed = false;
    std::optional<at::Tensor> skip{}; // bool [tokens, top_k] on the host, in place of ids
    std::vector<at::Tensor> biases{};
  };

  // combine returns the sums. If the ids are not those of the dispatch, it sends nothing and returns no tensor.
  at::Tensor combine(const Combine& a) {
    const std::lock_guard entered(steps_.turn);
    const int64_t tokens = s->tokens, top_k = s->shape.top_k;
    const bool in_blocks = s->row_shape.size() == 2;
    at::Tensor y, ids, weights, sums;
    const auto is_aligned = [](const at::Tensor* t) { return !t->defined() || checks::is_aligned(*t); };
    try {
      y = checks::results(a.name, a.x, s->row_shape, s->device);
      if (a.zero_copy) checks::tensor("with zero_copy, x", a.x, checks::RowTypes[s->shape.dtype - SERRY_F32], block_shape(), s->device);
      if (!a.out.is_none()) sums = checks::target("out", a.out, y.scalar_type(), {tokens, y.size(-1)}, s->device);
      if (in_blocks && !a.skip) ids = checks::ids(a.ids, tokens, s->device);
      if (in_blocks || !a.weights.is_none()) weights = checks::weights(a.weights, {tokens, ids.defined() ? ids.size(1) : top_k}, s->device);
      if (in_blocks && !s->device.is_cpu() && !std::ranges::all_of(std::array{&y, &sums, &ids, &weights}, is_aligned))
        checks::refuse("x, topk_idx, topk_weights or out is not aligned to its elements");
      s->differentiated = in_graph(y) || in_graph(weights) || (a.linked && c10::GradMode::is_enabled());
      if (a.unsummed && s->differentiated) checks::refuse("without topk_weights, run has no gradient: pass them, or use torch.no_grad()");
      if (sums.defined() && s->differentiated)
        checks::refuse("out has no gradient, but an input of this step has requires_grad: leave it out, and use the result");
      if (a.zero_copy && s->differentiated)
        checks::refuse("zero_copy has no gradient, but an input of this step has requires_grad: pass zero_copy=False");
      if (a.zero_copy && (!s->results.defined() || s->phase != SERRY_STEP_RECEIVED))
        checks::refuse("zero_copy needs a call of get_next_low_latency_combine_buffer for this handle");
    } catch (const py::value_error& e) {
      call(SERRY_STEPS_REFUSE, e.what());
    }
    if (ids.defined() && ids.size(1) != top_k) return {};
    if (a.zero_copy) y = s->results;
    if (!weights.defined() && s->shape.layout != SERRY_EP_PER_RANK) weights = at::ones({tokens, top_k}, at::kFloat);
    const bool may_write_early = !sums.defined() || s->replayed; // a failed step must not change out
    if (a.unsummed) sums = steps_.sums->empty({tokens, top_k, y.size(-1)}, y.options());
    if (!sums.defined()) sums = steps_.sums->empty({tokens, y.size(-1)}, y.options());

    serry_ep_combine_options options = {.size = sizeof options, .dtype = row_type(y.scalar_type()), .mark = s->differentiated};
    // The program may write to x after this call. So without zero_copy, other ranks read it in place only if the call waits for them.
    const bool lends = a.wait && !a.zero_copy && can_lend(y);
    s->await_readers = lends;
    options.hidden = y.size(-1), options.copy = !lends && !a.zero_copy, options.unsummed = a.unsummed;
    options.skip = a.skip ? address<uint8_t>(*a.skip) : nullptr,
    options.sums = may_write_early && !s->device.is_cpu() ? address(sums) : nullptr;
    for (size_t i = 0; i < a.biases.size(); i++) options.bias[i] = address(a.biases[i]);
    s->report.resize(tokens * (top_k + 1) + 1);
    const serry_ep_output output = {.size = sizeof output,
                                    .y = address(sums),
                                    .lost_mass = reinterpret_cast<float*>(&s->report[tokens * top_k]),
                                    .missing_experts = s->report.data(),
                                    .marked = &s->report.back()};
    serry_ep_replayed_combine half = {sizeof half,           0,       &options, address(y), address<float>(weights),
                                      address<int64_t>(ids), nullptr, &output};
    serry_steps_call c = {.verb = SERRY_STEPS_COMBINE, .wait = a.wait && s->place.is_none(), .layer = layer_for_repeat(), .step = s.get()};
    c.combine = &half;
    steps_.hold(s), in_span("combine_send", s->place, [&] { steps_.call(c, s.get()); });
    if (!half.started) return {};
    if (s->phase == SERRY_STEP_COMBINING) s->sums = sums;
    if (a.wait && !c.wait) wait(true);
    if (lends && s->has_readers) move_to_private_memory(y, in_blocks ? s->host_counts : at::Tensor());
    return sums;
  }

 private:
  // can_lend reports whether y is all of the step's own memory, and can be moved out of it. A numpy array pins a tensor's storage.
  bool can_lend(const at::Tensor& y) const {
    const void* own = s->results.defined() ? s->results.data_ptr() : s->rows.x;
    return y.is_cpu() && y.numel() && y.data_ptr() == own && y.nbytes() == y.storage().nbytes() && y.storage().resizable();
  }

  // layer_for_repeat returns the layer on which the library dispatches a step again, if that has had its combine or was skipped.
  serry_ep layer_for_repeat() {
    if (s->phase == SERRY_STEP_SENT || s->phase == SERRY_STEP_RECEIVED || !s->arrived) return 0;
    auto shape = s->shape;
    shape.fp8 = shape.encoding = shape.extra_bytes[0] = shape.extra_bytes[1] = 0, shape.combine_only = 1;
    steps_.root();
    return steps_.layer(shape).first;
  }

  std::array<checks::Size, 3> block_shape() const { return {s->row_shape[0], s->row_shape[1], int64_t{s->shape.hidden}}; }

  // received returns a tensor with something for each row. On a GPU the library has taken its memory from torch.
  at::Tensor received(const void* data, at::ScalarType type, at::IntArrayRef each, const std::shared_ptr<void>& owner) const {
    c10::SmallVector<int64_t, 4> shape(s->row_shape);
    shape.append(each.begin(), each.end());
    if (!data || !c10::multiply_integers(shape)) return at::empty(shape, at::device(s->device).dtype(type));
    return s->device.is_cpu() ? view(data, type, shape, owner) : LentMemory::tensor(data, type, shape);
  }

  Steps& steps_;
};

} // namespace serry
