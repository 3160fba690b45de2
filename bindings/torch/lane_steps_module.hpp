// The Python interface of lane_steps.hpp. _torch.pyi describes it.
#pragma once

#include "lane_steps.hpp"

namespace serry {

// LaneStep is what Python has of a step in kernels. It makes the tensors of the handle only on request, since few programs read them.
struct LaneStep {
  std::shared_ptr<LaneSteps> lanes;
  LaneSteps::State s;

  // fields returns DeepEP's handle.
  py::tuple fields() const {
    const auto& a = s->arguments;
    return py::make_tuple(s->tables.tensor(s->sources, at::kInt, {a.local_experts, a.ranks * a.max_tokens}),
                          s->tables.tensor(s->ranges, at::kLong, {a.local_experts, a.ranks}), a.max_tokens, a.hidden,
                          a.ranks * a.local_experts);
  }

  // outcome returns the contributors as bits, each token's lost weight, and each choice's missing expert.
  py::tuple outcome() const {
    if (s->next != LaneStepState::Over)
      throw std::runtime_error("serry.ep: the step has no result yet: call combine, and its hook if it has one");
    const int64_t tokens = s->arguments.tokens;
    return py::make_tuple(s->tables.tensor(s->outcome, at::kInt, {}), s->tables.tensor(s->outcome + 4, at::kFloat, {tokens}),
                          s->tables.tensor(s->outcome + 4 * (1 + tokens), at::kInt, {tokens, s->arguments.top_k}));
  }

  // results returns the memory for a combine with zero_copy.
  at::Tensor results() const {
    const auto& a = s->arguments;
    if (!s->results.defined())
      s->results = at::empty({a.local_experts, a.ranks * a.max_tokens, a.hidden}, at::device(lanes->device).dtype(at::kBFloat16));
    return s->results;
  }
};

inline void bind_lane_steps(py::module_& m) {
  using py::handle;
  py::class_<LaneStep>(m, "LaneStep")
      .def("fields", &LaneStep::fields)
      .def("outcome", &LaneStep::outcome)
      .def("results", &LaneStep::results)
      .def("receive", [](LaneStep& x) { x.lanes->finish(x.s, SERRY_LANES_RECEIVE); })
      .def("sum", [](LaneStep& x) { x.lanes->finish(x.s, SERRY_LANES_SUM); })
      .def("current_stream_wait", [](LaneStep& x) { wait_for_stream(current_stream(x.lanes->device), *x.s->stream); });

  py::class_<LaneSteps, std::shared_ptr<LaneSteps>>(m, "LaneSteps")
      .def(py::init<uint64_t, c10::Device, py::object>())
      .def_readwrite("group", &LaneSteps::group)
      .def_readonly("active", &LaneSteps::active)
      .def("dispatch",
           [](std::shared_ptr<LaneSteps> lanes, LaneSteps::Watch watch, bool with_hook, std::optional<int> announce_on, handle x,
              handle ids, handle max_tokens, int64_t local, int64_t ranks, handle block, checks::On on, bool column_major, bool fp8,
              bool round_scale, bool ue8m0, handle stats, handle costs, handle layer) {
             const auto b =
                 Batch::padded(x, ids, max_tokens, local, ranks, block, on, column_major, fp8, round_scale, ue8m0, stats, costs, layer);
             const auto [s, got] = lanes->dispatch(b, watch, with_hook, announce_on);
             const auto received = got[1].defined() ? py::object(py::make_tuple(got[0], got[1])) : py::cast(got[0]);
             return py::make_tuple(LaneStep{std::move(lanes), s}, received, got[2], s->captured);
           })
      .def("combine",
           [](LaneSteps& lanes, const LaneStep* step, handle x, handle ids, handle weights, handle out, bool zero_copy,
              LaneSteps::Watch watch,
              bool with_hook) { return lanes.combine(step ? step->s : nullptr, x, ids, weights, out, zero_copy, watch, with_hook); })
      .def("finish_all", &LaneSteps::finish_all)
      .def("free_lane", &LaneSteps::free_lane)
      .def("in_flight", &LaneSteps::in_flight)
      .def("abandon", &LaneSteps::abandon);
}

} // namespace serry
