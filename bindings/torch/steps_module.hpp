// The Python interface of checks.hpp, batch.hpp and steps.hpp. _torch.pyi describes it.
#pragma once

#include "steps.hpp"

namespace serry {

// read returns an int32 table that the library fills for a step. It needs no channel, so functions that wait for rows may use it.
inline at::Tensor read(serry_ep_step id, uint32_t verb, at::IntArrayRef shape) {
  const auto table = at::full(shape, -1, at::kInt);
  serry_step step = {.id = id};
  serry_steps_call c = {.verb = verb, .step = &step, .data = table.data_ptr()};
  auto e = SERRY_INIT(serry_error);
  const py::gil_scoped_release free;
  check(lib.steps(&c, &e), e);
  return table;
}

inline at::Tensor origins(const StepState& s, bool first) {
  if (!s.arrived) throw std::runtime_error("serry.ep: read the sources of the rows after their hook has been called");
  return read(s.id, first ? SERRY_STEPS_FIRST_ORIGINS : SERRY_STEPS_ORIGINS, {3, c10::multiply_integers(s.row_shape)});
}

// counts returns the rows of each local expert, or with by_source a list of those from each of so many ranks.
inline py::object counts(const StepState& s, int by_source) {
  const std::vector<int32_t> totals(s.counts, s.counts + s.host_counts.numel());
  if (!by_source) return py::cast(totals);
  const auto sources = origins(s, true);
  const auto* source = address<int32_t>(sources);
  std::vector<std::vector<int32_t>> table(totals.size(), std::vector<int32_t>(by_source));
  for (size_t e = 0; e < totals.size(); e++)
    for (int i = 0; i < totals[e]; i++) table[e].at(*source++)++;
  return py::cast(table);
}

// fields returns DeepEP's handle of blocks, with tensors that are not initialised. The caller may count other ranks and experts, or give 0.
inline py::tuple fields(const StepState& s, int64_t ranks, int64_t experts) {
  const auto on = at::device(s.device);
  return py::make_tuple(at::empty(s.row_shape, on.dtype(at::kInt)),
                        at::empty({s.row_shape[0], ranks ? ranks : s.ranks}, on.dtype(at::kLong)), s.shape.max_tokens, s.shape.hidden,
                        experts ? experts : s.shape.experts);
}

inline at::Tensor copy_of(const void* data, at::IntArrayRef shape, at::ScalarType type) {
  auto t = at::empty(shape, type);
  if (data && t.nbytes()) std::memcpy(t.data_ptr(), data, t.nbytes());
  return t;
}

// absent returns the ranks of a step's group that a set lacks.
inline std::vector<int> absent(const StepState& s, const uint64_t* active) {
  std::vector<int> ranks;
  for (int r = 0; r < s.ranks; r++)
    if (!(active[r / 64] >> r % 64 & 1)) ranks.push_back(r);
  return ranks;
}

// dropped has the channels that were dropped during a capture. The next dispatch of any buffer closes them.
inline py::handle dropped;

inline py::tuple dispatch(Steps& steps, const Batch& b, uint32_t experts, bool wait, std::string_view renumber, const Step* earlier) {
  while (PyList_GET_SIZE(dropped.ptr())) dropped.attr("pop")(0).attr("drop")();
  Step step(steps, b);
  const auto got = step.dispatch(b, experts, wait, renumber, earlier);
  return py::make_tuple(std::move(step), got[0], got[1], got[2], got[3]);
}

template <class Mask> void bind_steps(py::module_& m, Mask mask) {
  using checks::On, checks::Size, py::handle;
  using Maybe = const Batch::MaybeTensor&;
  using Types = const std::vector<at::ScalarType>&;
  m.attr("dropped_in_capture") = dropped = py::list().release();
  m.def("tensor", [](const char* name, handle x, Types types, std::vector<Size> shape, On on, bool in_place) {
    return in_place ? checks::target(name, x, types, shape, on) : checks::tensor(name, x, types, shape, on);
  });
  m.def("rows", checks::rows).def("topk_idx", checks::ids);
  m.def("weights", [](handle x, std::vector<Size> shape, On on) { return checks::weights(x, shape, on); });
  m.def("results", [](const char* name, handle x, std::vector<int64_t> count, On on) { return checks::results(name, x, count, on); });
  m.def("weak", weak).def("in_span", [](const char* name, handle place, handle f) { return in_span(name, place, [&] { return f(); }); });
  m.def("capturing", [](handle x) {
    while ((PyList_Check(x.ptr()) || PyTuple_Check(x.ptr())) && py::len(x)) x = PySequence_Fast_GET_ITEM(x.ptr(), 0);
    const c10::Device device = THPVariable_Check(x.ptr()) ? THPVariable_Unpack(x.ptr()).device() : at::kCPU;
    if (device.is_cpu() || device.is_meta()) return false;
    const GPUWatch watch{device};
    return capturing(current_stream(device));
  });

  py::class_<serry_ep_config>(m, "Shape")
      .def_readonly("experts", &serry_ep_config::experts)
      .def_readonly("top_k", &serry_ep_config::top_k)
      .def_readonly("hidden", &serry_ep_config::hidden)
      .def_readonly("max_tokens", &serry_ep_config::max_tokens)
      .def_readonly("block_rows", &serry_ep_config::block_rows)
      .def_readonly("align", &serry_ep_config::align)
      .def_readonly("fp8", &serry_ep_config::fp8);

  py::class_<Batch>(m, "Batch")
      .def(py::init())
      .def_static("by_expert", Batch::by_expert)
      .def_static("padded", Batch::padded)
      .def_static("refused", Batch::refused)
      .def_static(
          "flat",
          [](uint32_t layout, uint32_t align, at::Tensor ids, handle layer, at::Tensor x, Maybe scales, Maybe weights, Maybe extra) {
            Batch b;
            b.shape.layout = layout, b.shape.align = align, b.layer = checks::layer(layer);
            b.load(x, scales, weights, extra), b.route(ids);
            return b;
          })
      .def_static("again",
                  [](const Step& step, handle layer, at::Tensor x, Maybe scales, Maybe weights, Maybe extra, bool plain, bool rowless) {
                    Batch b;
                    const auto& old = step.s->shape;
                    b.shape.layout = old.layout, b.shape.align = old.align, b.shape.top_k = old.top_k, b.shape.max_tokens = old.max_tokens;
                    b.shape.block_rows = old.block_rows, b.shape.renormalise = !plain, b.shape.combine_only = rowless;
                    b.tokens = step.s->tokens, b.layer = checks::layer(layer), b.load(x, scales, weights, extra);
                    return b;
                  })
      .def_readonly("shape", &Batch::shape)
      .def_readonly("rows", &Batch::rows)
      .def_readonly("ids", &Batch::ids)
      .def_readonly("stats", &Batch::stats)
      .def_readonly("local", &Batch::local)
      .def_readonly("ranks", &Batch::ranks)
      .def_readonly("ue8m0", &Batch::ue8m0)
      .def_readonly("column_major", &Batch::column_major)
      .def_property_readonly("differentiable", [](const Batch& b) { return in_graph(b.rows); })
      .def_property_readonly("needs_epilogue", [](const Batch& b) { return b.stats.defined() || in_graph(b.rows) || b.ue8m0; })
      .def("empty_scales", &Batch::empty_scales)
      .def("capture", &Batch::capture);

  py::class_<Steps>(m, "Steps")
      .def(py::init<handle, c10::intrusive_ptr<Backend>, serry_ep, uintptr_t>())
      .def("__enter__", [](Steps& steps) { steps.turn.lock(); })
      .def("__exit__", [](Steps& steps, handle, handle, handle) { steps.turn.unlock(); })
      .def("dispatch", dispatch)
      .def("layer",
           [](const Steps& steps, uint32_t layout, uint32_t experts, uint32_t top_k) {
             auto shape = Batch().shape;
             shape.layout = layout, shape.experts = experts, shape.top_k = top_k;
             return steps.layer(shape).first;
           })
      .def("refuse_any", [](Steps& steps, const char* why) { steps.root(), steps.call_on_all(SERRY_STEPS_REFUSE_ANY, why); })
      .def("skip_all", [](Steps& steps) { steps.call_on_all(SERRY_STEPS_SKIP_ALL); })
      .def("finish_combines", [](Steps& steps) { steps.call_on_all(SERRY_STEPS_FINISH_COMBINES); })
      .def("follow", &Steps::follow)
      .def("drain", [](Steps& steps) { steps.call_on_all(SERRY_STEPS_DRAIN); })
      .def("closed", &Steps::closed)
      .def("has_hooks", &Steps::has_hooks)
      .def("sequence", &Steps::sequence);

  py::class_<Step> step(m, "Step");
  const auto field = [&](const char* name, auto get) { step.def_property_readonly(name, [get](const Step& x) { return get(*x.s); }); };
  using S = const StepState&;
  field("shape", [](S s) { return s.shape; }), field("device", [](S s) { return s.device; }), field("tokens", [](S s) { return s.tokens; });
  field("ranks", [](S s) { return s.ranks; }), field("layout", [](S s) { return s.shape.layout; });
  field("row_shape", [](S s) { return py::tuple(py::cast(s.row_shape)); }), field("place", [](S s) { return s.place; });
  field("has_result", [](S s) { return s.has_result != 0; });
  field("awaits_combine", [](S s) { return s.phase == SERRY_STEP_RECEIVED; });
  field("has_lost_rows", [](S s) { return s.has_lost_rows != 0; });
  field("differentiated", [](S s) { return s.differentiated; }), field("marked", [](S s) { return s.has_result && s.report.back(); });
  field("dispatched_to", [mask](S s) { return mask(s.rows.active); }),
      field("combined_from", [mask](S s) { return mask(s.result.active); });
  field("epoch", [](S s) { return s.result.epoch; }), field("host_counts", [](S s) { return s.host_counts; });
  field("missing_experts", [](S s) { return copy_of(s.report.data(), {s.tokens, s.shape.top_k}, at::kInt); });
  field("lost_weight", [](S s) { return copy_of(&s.report[s.tokens * s.shape.top_k], {s.tokens}, at::kFloat); });
  step.def_readonly("channel", &Step::channel)
      .def("absent", [](Step& x, bool in_combine) { return absent(*x.s, in_combine ? x.s->result.active : x.s->rows.active); })
      .def("counts", [](Step& x, int by_source) { return counts(*x.s, by_source); })
      .def("fields", [](Step& x, int64_t ranks, int64_t experts) { return fields(*x.s, ranks, experts); })
      .def("ids",
           [](Step& x) {
             return read(x.s->id, SERRY_STEPS_IDS, {x.s->tokens, x.s->shape.top_k});
           })
      .def("origins", [](Step& x, bool first) { return origins(*x.s, first); })
      .def("choices",
           [](Step& x) {
             const std::array<int64_t, 2> shape = {x.s->rows.rows, x.s->shape.top_k};
             return std::pair(copy_of(x.s->rows.top_k_experts, shape, at::kInt), copy_of(x.s->rows.top_k_weights, shape, at::kFloat));
           })
      .def("when_arrived",
           [](Step& x, py::object f, bool with_origins) {
             const auto run = [f, with_origins, s = x.s.get()] { with_origins ? f(origins(*s, true)) : f(); };
             if (x.s->arrived) run();
             else if (x.s->phase == SERRY_STEP_SENT) x.s->on_arrival.push_back(run);
           })
      .def("arrive", [](Step& x) { x.wait(false); })
      .def("complete", [](Step& x) { x.wait(true); })
      .def("results", &Step::results)
      .def("combine",
           [](Step& x, const char* name, handle y, handle weights, bool linked, bool unsummed, std::vector<at::Tensor> biases) {
             return x.combine(
                 {.name = name, .x = y, .weights = weights, .linked = linked, .unsummed = unsummed, .biases = std::move(biases)});
           })
      .def("combine_blocks",
           [](Step& x, handle y, handle ids, handle weights, handle out, bool linked, bool wait, bool zero_copy, Maybe skip) {
             return x.combine({"x", y, weights, ids, out, linked, wait, zero_copy, false, skip});
           })
      .def("refuse", [](Step& x, const char* why) { x.call(SERRY_STEPS_REFUSE, why); })
      .def("abandon", [](Step& x, const char* why) { return x.call(SERRY_STEPS_ABANDON, why).answer != 0; })
      .def("interrupt", [](Step& x) { x.call(SERRY_STEPS_INTERRUPT); });
}

} // namespace serry
