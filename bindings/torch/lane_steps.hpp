// Low-latency steps in kernels. Each call enters the library once, queues its kernel and waits for nothing, whether or not it is captured.
// This file keeps the order of a lane's phases, and the tensors that they use. _lane_steps.py deals with the calls that it declines.
#pragma once

#include "lanes.h"
#include "steps.hpp"

#include <c10/core/DeviceGuard.h>

namespace serry {

// Allocation lets several outputs share one call of torch's allocator, which takes about as long as all the checks of a step.
class Allocation {
 public:
  // reserve returns the offset of a further output. It must precede allocate.
  int64_t reserve(int64_t bytes) { return std::exchange(bytes_, bytes_ + (bytes + Alignment - 1) / Alignment * Alignment); }

  // allocate takes the memory on the current device and stream. at::empty would reach the same allocator through the dispatcher.
  void allocate(c10::Allocator* allocator) { storage_ = c10::Storage(c10::Storage::use_byte_size_t(), bytes_, allocator, true); }
  char* at(int64_t offset) const { return static_cast<char*>(storage_.mutable_data()) + offset; }

  // tensor returns an output, which is contiguous if it has no strides. It is no view to autograd.
  at::Tensor tensor(int64_t offset, at::ScalarType type, at::IntArrayRef sizes, at::IntArrayRef strides = {}) const {
    auto t = at::detail::make_tensor<c10::TensorImpl>(c10::Storage(storage_), c10::DispatchKeySet(c10::DispatchKey::CUDA),
                                                      c10::scalarTypeToTypeMeta(type));
    auto* impl = t.unsafeGetTensorImpl();
    strides.empty() ? impl->set_sizes_contiguous(sizes) : impl->set_sizes_and_strides(sizes, strides);
    impl->set_storage_offset(offset / c10::elementSize(type));
    return t;
  }

 private:
  static constexpr int64_t Alignment = 512; // that of torch's allocator

  int64_t bytes_ = 0;
  c10::Storage storage_;
};

// LaneStepState is a step from its dispatch on. Its lane keeps it until its sum is queued.
struct LaneStepState {
  static constexpr int Over = SERRY_LANES_SUM + 1;

  int lane = 0, next = SERRY_LANES_DISPATCH; // the phase
  int64_t sequence = 0;
  bool captured = false;
  std::optional<c10::Stream> stream; // that of the last phase
  serry_lanes_step arguments = {};
  Allocation tables; // the small outputs, apart from the rows, because programs keep a handle for longer
  int64_t sources = 0, ranges = 0, outcome = 0; // offsets in tables
  at::Tensor results; // the memory for a combine with zero_copy
  c10::SmallVector<at::Tensor, 6> in_use; // by the phase that a hook will queue
};

// wait_for_stream makes a stream wait for the work that is on another, unless only one of them is capturing.
inline void wait_for_stream(c10::Stream waiter, c10::Stream other) {
  if (waiter == other || capturing(waiter) != capturing(other)) return;
  c10::Event event(other.device_type());
  event.record(other);
  event.block(waiter);
}

// LaneSteps is the native part of Python's Lanes. Everything here runs with the GIL, except for the library's calls.
class LaneSteps {
 public:
  using State = std::shared_ptr<LaneStepState>;
  static constexpr int Count = 2;

  // Watch is the active_ranks of one of Mooncake's calls or None, and its timeout in nanoseconds or 0.
  using Watch = std::pair<py::handle, int64_t>;

  // explain returns the exception for the bytes of a serry_error, or a reason against kernels, and the bytes of a serry_lanes_step.
  LaneSteps(uint64_t buffer, c10::Device device, py::object explain) : device(device), buffer_(buffer), explain_(std::move(explain)) {}

  const c10::Device device;
  py::object group = py::none(); // what a trace says of the steps
  at::Tensor active; // the active_ranks of the last dispatch

  // dispatch returns the step, the received rows, their scales if any, and their counts. Only an announcement names its lane.
  std::pair<State, std::array<at::Tensor, 3>> dispatch(const Batch& b, Watch watch, bool with_hook, std::optional<int> announce_on) {
    const std::lock_guard entered(turn_);
    const GPUWatch failure{device};
    const auto s = std::make_shared<LaneStepState>();
    const auto mask = tensor_or_none(watch.first);
    auto& a = s->arguments = shape_of(b, mask, announce_on.has_value());
    const auto stream = current_stream(device);
    s->captured = capturing(stream), s->sequence = started_ + 1;
    s->lane = announce_on ? *announce_on : free_lane(s->captured);
    if (s->lane < 0) refuse_third_step(a);

    const auto outputs = allocate(b, *s);
    const auto x = aligned(b.rows);
    a.x = address(x), a.ids = address(b.ids), a.stats = address(b.stats), a.active = address(mask), a.timeout = watch.second;
    run(s, with_hook ? SERRY_LANES_DISPATCH : SERRY_LANES_WHOLE_DISPATCH, stream);
    started_++, active = mask;
    if (with_hook) s->in_use = {x, b.ids, b.stats, mask, outputs[0]};
    return {s, outputs};
  }

  // combine returns the sums. s is null if the handle is not that of a step in kernels.
  at::Tensor combine(const State& s, py::handle x, py::handle topk_idx, py::handle topk_weights, py::handle out, bool zero_copy,
                     Watch watch, bool with_hook) {
    const std::lock_guard entered(turn_);
    const GPUWatch failure{device};
    if (!s || lanes_[s->lane].step != s || s->next > SERRY_LANES_COMBINE)
      checks::refuse("handle must come from a low-latency dispatch of this buffer, and can have only one combine");
    const auto stream = current_stream(device);
    if (capturing(stream) != s->captured) checks::refuse("a dispatch and its combine must be captured together, or not at all");
    if (zero_copy && !s->results.defined()) checks::refuse("zero_copy needs a call of get_next_low_latency_combine_buffer for this handle");
    const auto mask = tensor_or_none(watch.first);
    if (mask.defined() && mask.device() != device) checks::refuse("active_ranks must be on ", device, ", as in the dispatch");
    auto& a = s->arguments;
    const int64_t tokens = a.tokens, hidden = a.hidden, local = a.local_experts, room = a.ranks * a.max_tokens;
    auto rows = zero_copy ? s->results : checks::tensor("with SERRY_EP_KERNELS, x", x, at::kBFloat16, {local, room, hidden}, device);
    const auto ids = checks::ids(topk_idx, tokens, device), weights = checks::weights(topk_weights, {tokens, ids.size(1)}, device);
    checks::within("the second dimension of topk_idx", ids.size(1), 1, 32);
    if (in_graph(rows) || in_graph(weights))
      checks::refuse("an input requires a gradient, which a step in kernels does not have: use torch.no_grad()");
    const auto sums =
        out.is_none() ? at::empty({tokens, hidden}, rows.options()) : checks::target("out", out, at::kBFloat16, {tokens, hidden}, device);

    finish(s, SERRY_LANES_RECEIVE);
    rows = aligned(rows);
    a.x = address(rows), a.ids = address(ids), a.id_columns = ids.size(1), a.weights = address(weights), a.out = address(sums);
    a.outcome = s->tables.at(s->outcome), a.active = address(mask), a.timeout = watch.second;
    run(s, with_hook ? SERRY_LANES_COMBINE : SERRY_LANES_WHOLE_COMBINE, stream);
    s->results.reset();
    if (with_hook) s->in_use = {rows, ids, weights, mask, sums};
    return sums;
  }

  // finish is the hook that queues a phase. It may be called more than once.
  void finish(const State& s, int phase) {
    if (s->next != phase) return;
    const std::lock_guard entered(turn_);
    const GPUWatch failure{device};
    if (lanes_[s->lane].step != s) throw std::runtime_error("serry.ep: this step was abandoned when the buffer was reset after an error");
    const auto stream = current_stream(device);
    if (capturing(stream) != s->captured)
      throw std::runtime_error("serry.ep: a step and its hooks must be captured together, or not at all");
    run(s, phase, stream);
  }

  // finish_all calls the hooks that are due.
  void finish_all() {
    for (const auto& lane : lanes_)
      if (const auto s = lane.step; s && !s->captured) finish(s, SERRY_LANES_RECEIVE), finish(s, SERRY_LANES_SUM);
  }

  // free_lane returns a lane without a step, or -1. Outside of a capture, a step that is still captured was given up.
  int free_lane(bool in_capture) {
    if (!in_capture) abandon(true);
    const auto free = std::ranges::find_if(lanes_, [](const Lane& lane) { return !lane.step; });
    return free == lanes_.end() ? -1 : free - lanes_.begin();
  }

  bool in_flight() const {
    return std::ranges::any_of(lanes_, [](const Lane& lane) { return lane.step != nullptr; });
  }

  // abandon forgets the steps in flight, or only those of a capture.
  void abandon(bool only_captured) {
    for (auto& lane : lanes_)
      if (lane.step && (lane.step->captured || !only_captured)) lane.step.reset();
  }

 private:
  struct Lane {
    State step; // the one in flight
    std::optional<c10::Stream> stream; // that of the last phase
    bool captured = false; // likewise
  };

  static at::Tensor tensor_or_none(py::handle value) {
    return THPVariable_Check(value.ptr()) ? THPVariable_Unpack(value.ptr()) : at::Tensor();
  }
  static at::Tensor aligned(const at::Tensor& rows) { return reinterpret_cast<uintptr_t>(rows.data_ptr()) % 16 ? rows.clone() : rows; }

  // shape_of returns the arguments of a step without its addresses. It throws Unsupported for what the library cannot see in those.
  serry_lanes_step shape_of(const Batch& b, const at::Tensor& mask, bool announces) const {
    serry_lanes_step a = {.layer = b.layer, .max_tokens = b.shape.max_tokens, .top_k = b.shape.top_k, .hidden = b.shape.hidden};
    a.ranks = b.ranks, a.tokens = b.tokens, a.local_experts = b.local, a.fp8 = b.shape.fp8 + b.ue8m0, a.column_major = b.column_major;
    a.stats_size = b.stats.defined() ? b.stats.itemsize() : 0;
    if (b.rows.scalar_type() != at::kBFloat16 || in_graph(b.rows)) raise(py::str("x is not bfloat16, or requires a gradient"));
    if (b.device != device || (mask.defined() && mask.device() != device)) raise(py::str(c10::str("x or active_ranks is not on ", device)));
    if (b.shape.block_rows != b.ranks * b.shape.max_tokens) raise(py::str("rows_per_expert is given"));
    const bool like_announcement = a.top_k == 32 && a.max_tokens == 1 && a.local_experts == 1 && (a.hidden == 8 || a.hidden == 16);
    if (like_announcement && !announces) raise(py::str("top-k is larger than num_experts"));
    return a;
  }

  // allocate returns the rows, the scales and the counts of a dispatch, and puts the addresses of all its outputs into the arguments.
  std::array<at::Tensor, 3> allocate(const Batch& b, LaneStepState& s) const {
    auto& a = s.arguments;
    const int64_t room = b.shape.block_rows, places = b.local * room;
    const auto [sizes, strides] = b.scales_layout(b.ue8m0, b.column_major);
    Allocation blocks;
    const auto rows = blocks.reserve(places * a.hidden * (a.fp8 ? 1 : 2)), scales = blocks.reserve(a.fp8 ? 4 * places * sizes[2] : 0);
    const auto counts = s.tables.reserve(4 * b.local);
    s.sources = s.tables.reserve(4 * places), s.ranges = s.tables.reserve(8 * b.local * b.ranks);
    s.outcome = s.tables.reserve(4 * (1 + b.tokens * (1 + a.top_k)));
    const c10::DeviceGuard guard(device);
    blocks.allocate(allocator_), s.tables.allocate(allocator_);
    a.out = blocks.at(rows), a.scales = a.fp8 ? blocks.at(scales) : nullptr;
    a.counts = s.tables.at(counts), a.sources = s.tables.at(s.sources), a.ranges = s.tables.at(s.ranges);
    return {blocks.tensor(rows, b.received_type(), {b.local, room, b.shape.hidden}),
            a.fp8 ? blocks.tensor(scales, b.ue8m0 ? at::kInt : at::kFloat, sizes, strides) : at::Tensor(),
            s.tables.tensor(counts, at::kInt, {b.local})};
  }

  // refuse_third_step prefers the library's errors, because a step that does not fit needs no lane on the host's path.
  [[noreturn]] void refuse_third_step(serry_lanes_step& a) const {
    call(SERRY_LANES_CHECK, {}, a), call(SERRY_LANES_FITS, {}, a);
    throw std::runtime_error("serry.ep: with SERRY_EP_KERNELS, at most two steps can be in flight: combine one, and call its hook");
  }

  // run queues a phase on a stream, which first waits for the lane's previous one.
  void run(const State& s, int phase, c10::Stream stream) {
    static constexpr const char* spans[] = {"dispatch_send", "dispatch", "combine_send", "combine", "dispatch", "combine"};
    auto& lane = lanes_[s->lane];
    if (C10_UNLIKELY(lane.stream && *lane.stream != stream && lane.captured == s->captured)) {
      wait_for_stream(stream, *lane.stream);
      if (s->stream) record_stream(s->tables.tensor(0, at::kByte, {}), stream);
      for (const auto& t : s->in_use)
        if (t.defined() && t.numel()) record_stream(t, stream);
    }
    const std::array<uint64_t, 4> words = {stream_handle(stream), uint64_t(s->lane), uint64_t(phase), s->captured};
    const py::object place = at::hasCallbacks() ? py::object(py::make_tuple(group, s->sequence)) : py::none();
    in_span(spans[phase], place, [&] { call(SERRY_LANES_RUN, words, s->arguments); });
    s->next += phase >= SERRY_LANES_WHOLE_DISPATCH ? 2 : 1, s->stream = stream, s->in_use.clear();
    lane = {s->next == LaneStepState::Over ? nullptr : s, stream, s->captured};
  }

  void call(serry_lanes_call which, std::array<uint64_t, 4> words, serry_lanes_step& a) const {
    auto e = SERRY_INIT(serry_error);
    int code;
    {
      const py::gil_scoped_release free;
      code = lib.lanes(which, buffer_, words.data(), &a, sizeof a, &e);
    }
    const auto bytes_of = [](const auto& value) { return py::bytes(reinterpret_cast<const char*>(&value), sizeof value); };
    if (C10_UNLIKELY(code)) raise(bytes_of(e), bytes_of(a));
  }

  [[noreturn]] void raise(py::object why, py::bytes shape = {}) const {
    const py::object error = explain_(why, shape);
    PyErr_SetObject(py::type::handle_of(error).ptr(), error.ptr());
    throw py::error_already_set();
  }

  c10::Allocator* const allocator_ = at::empty({0}, at::device(device)).storage().allocator();
  const uint64_t buffer_;
  const py::object explain_;
  std::array<Lane, Count> lanes_;
  int64_t started_ = 0;
  Turn turn_;
};

} // namespace serry
