// Batch is the checked input of a dispatch. It needs no buffer, so a CUDA graph can keep one for its replays.
#pragma once

#include "checks.hpp"
#include "steps.h"

namespace serry {

namespace py = pybind11;

inline uint32_t row_type(at::ScalarType type) { return SERRY_F32 + std::ranges::find(checks::RowTypes, type) - checks::RowTypes; }
template <class T = void> T* address(const at::Tensor& t) { return t.defined() ? static_cast<T*>(t.data_ptr()) : nullptr; }
inline bool in_graph(const at::Tensor& t) { return t.defined() && t.requires_grad() && c10::GradMode::is_enabled(); }

// weak returns a tensor over the same memory that does not keep it allocated.
inline at::Tensor weak(const at::Tensor& t) {
  if (!t.defined()) return t;
  return t.numel() ? at::from_blob(
                         t.data_ptr(), t.sizes(), t.strides(), [](void*) {}, t.options(), t.device())
                   : at::empty_like(t);
}

struct Batch {
  using MaybeTensor = std::optional<at::Tensor>;

  // shape selects the layer. Its renormalise says only that the buffer's policy applies.
  serry_ep_config shape = {.size = sizeof shape, .dtype = SERRY_F32, .top_k = 1, .hidden = 1, .renormalise = 1};
  c10::Device device = at::kCPU;
  int64_t tokens = 0, local = 0, ranks = 0; // the last two only with blocks
  uint64_t layer = 0;
  at::Tensor rows, scales, ids, weights, extra, stats;
  std::vector<int32_t> owners;
  bool ue8m0 = false, column_major = false;
  std::string invalid; // why the step must fail on all ranks
  std::optional<std::array<at::Tensor, 3>> replayed; // the blocks of a captured dispatch

  // load takes checked tensors. The library does not interpret rows of a one-byte type, and their scales travel as an extra tensor.
  void load(const at::Tensor& x, const MaybeTensor& x_scales, const MaybeTensor& x_weights, const MaybeTensor& x_extra) {
    rows = x, scales = x_scales.value_or(at::Tensor()), device = x.device(), shape.gpu = device.index() + 1;
    shape.hidden = x.size(-1), shape.dtype = x.itemsize() == 1 ? SERRY_BF16 : row_type(x.scalar_type());
    if (x_weights) (shape.layout == SERRY_EP_PER_RANK ? weights : extra) = *x_weights;
    if (x_extra) extra = *x_extra;
    if (extra.defined()) shape.extra_bytes[0] = extra.size(1) * extra.itemsize();
    if (x.itemsize() > 1) return;
    const auto sizes = x_scales ? scales.sizes().slice(1) : at::IntArrayRef();
    if (x_scales) shape.extra_bytes[1] = std::min<int64_t>(c10::multiply_integers(sizes) * scales.itemsize(), 1 << 30);
    for (const char c : c10::str(x.scalar_type(), x_scales ? c10::toString(scales.scalar_type()) : "", sizes))
      shape.encoding = shape.encoding * 31 + c;
    shape.encoding |= 1;
  }

  void route(at::Tensor checked_ids) { ids = std::move(checked_ids), tokens = ids.size(0), shape.top_k = ids.size(1); }

  // by_expert is for Buffer.run. It checks topk_weights too, which only the combine uses.
  static Batch by_expert(py::handle x, py::handle ids, py::handle weights, py::handle layer, py::handle owners, checks::On on) {
    Batch b;
    b.load(checks::rows(x, "tokens", on), {}, {}, {});
    b.layer = checks::layer(layer);
    b.route(checks::ids(ids, b.rows.size(0), b.device));
    if (!weights.is_none()) checks::tensor("topk_weights", weights, checks::RowTypes, {b.tokens, b.ids.size(1)}, b.device);
    if (owners.is_none()) return b;
    auto ranks = py::reinterpret_borrow<py::object>(owners);
    if (THPVariable_Check(owners.ptr())) ranks = py::cast(checks::plain_copy("owners", owners)).attr("tolist")();
    if (!PySequence_Check(ranks.ptr()) || !py::len(ranks))
      checks::refuse("owners must be a list with a rank or -1 for each expert, but is ", checks::text(py::repr(ranks)));
    for (const auto rank : ranks) b.owners.push_back(checks::number("each rank in owners", rank, -1));
    return b;
  }

  // padded is for the low-latency calls, on a rank with so many local experts.
  static Batch padded(py::handle x, py::handle ids, py::handle max_tokens, int64_t local, int64_t ranks, py::handle block, checks::On on,
                      bool column_major, bool fp8, bool round_scale, bool ue8m0, py::handle stats, py::handle costs, py::handle layer) {
    Batch b;
    b.shape.layout = SERRY_EP_PADDED, b.shape.fp8 = fp8 ? SERRY_EP_FP8 + round_scale : 0;
    b.local = local, b.ranks = ranks, b.ue8m0 = ue8m0, b.column_major = column_major;
    b.load(checks::rows(x, "tokens", on), {}, {}, {});
    b.route(checks::ids(ids, b.rows.size(0), b.device));
    const auto limit = checks::number("num_max_dispatch_tokens_per_rank", max_tokens, 1);
    const auto room = block.is_none() ? limit * ranks : checks::number("rows_per_expert", block, 1);
    checks::within("local experts * ranks * num_max_dispatch_tokens_per_rank", local * room, 0);
    b.shape.max_tokens = limit, b.shape.block_rows = room, b.layer = checks::layer(layer);
    if (b.tokens > limit) checks::refuse("x has too many tokens: ", b.tokens, ", but num_max_dispatch_tokens_per_rank is ", limit);
    if (!stats.is_none()) b.stats = checks::target("cumulative_local_expert_recv_stats", stats, checks::IdTypes, {local}, b.device);
    if (!costs.is_none()) checks::refuse("dispatch_wait_recv_cost_stats is not supported");
    if (fp8 && in_graph(b.rows)) checks::refuse("x requires a gradient, which FP8 does not have: pass use_fp8=False or x.detach()");
    const bool can_pack = fp8 && round_scale && b.groups() % 4 == 0;
    if (ue8m0 && !can_pack) checks::refuse("use_ue8m0 needs use_fp8, round_scale and a hidden size that is a multiple of 512");
    return b;
  }

  // refused is a batch that fails the step. Its hook has blocks without rows.
  static Batch refused(std::string why, bool fp8) {
    Batch b;
    b.invalid = std::move(why), b.shape.layout = SERRY_EP_PADDED, b.shape.fp8 = fp8;
    return b;
  }

  int64_t groups() const { return (shape.hidden + 127) / 128; }
  at::ScalarType received_type() const { return shape.fp8 ? at::kFloat8_e4m3fn : rows.defined() ? rows.scalar_type() : at::kFloat; }

  // scales_layout returns the sizes and the strides of the FP8 scales of the blocks. Packed, four exponents share an int32.
  std::array<std::array<int64_t, 3>, 2> scales_layout(bool packed, bool by_column) const {
    const int64_t room = shape.block_rows, columns = packed ? groups() / 4 : groups();
    return {{{local, room, columns}, {room * columns, by_column ? 1 : columns, by_column ? room : 1}}};
  }

  at::Tensor empty_scales(bool packed, bool by_column) const {
    const auto [sizes, strides] = scales_layout(packed, by_column);
    return at::empty_strided(sizes, strides, at::device(device).dtype(packed ? at::kInt : at::kFloat));
  }

  // blocks returns the rows, the scales and the counts into which a dispatch on a GPU unpacks.
  std::array<at::Tensor, 3> blocks() const {
    return {at::empty({local, shape.block_rows, shape.hidden}, at::device(device).dtype(received_type())),
            shape.fp8 ? empty_scales(false, column_major && !ue8m0) : at::Tensor(), at::empty({local}, at::device(device).dtype(at::kInt))};
  }

  // capture returns the blocks that each replay fills. From then on the batch keeps no memory of the graph allocated.
  std::array<at::Tensor, 3> capture() {
    const auto made = blocks();
    rows = weak(rows), ids = weak(ids), stats.reset(), replayed = {weak(made[0]), weak(made[1]), weak(made[2])};
    return made;
  }
};

} // namespace serry
