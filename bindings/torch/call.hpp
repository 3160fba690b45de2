// A Call describes one operation to the library, and knows the tensors that it reads and writes.
//
// A dense tensor is used where it lies, in host or GPU memory. Any other goes through a staging buffer (staging.hpp).
#pragma once

#include "staging.hpp"
#include "streams.hpp"

#include <c10/util/SmallVector.h>
#include <torch/csrc/distributed/c10d/Types.hpp>

#include <optional>
#include <vector>

namespace serry {

// Echo is for the root of a broadcast: the tensor is a result of the operation, which leaves it as it is.
enum Use { Read = 1, Write = 2, Both = 3, Echo = 7 };

inline serry_dtype element(at::ScalarType t) {
  switch (t) {
    case at::kFloat: return SERRY_F32;
    case at::kBFloat16: return SERRY_BF16;
    case at::kHalf: return SERRY_F16;
    case at::kDouble: return SERRY_F64;
    case at::kFloat8_e4m3fn: return SERRY_F8E4M3FN;
    case at::kFloat8_e5m2: return SERRY_F8E5M2;
    case at::kComplexFloat: return SERRY_C64;
    case at::kComplexDouble: return SERRY_C128;
    case at::kInt: return SERRY_I32;
    case at::kLong: return SERRY_I64;
    case at::kByte: return SERRY_U8;
    case at::kChar: return SERRY_I8;
    case at::kShort: return SERRY_I16;
    case at::kUInt16: return SERRY_U16;
    case at::kUInt32: return SERRY_U32;
    case at::kUInt64: return SERRY_U64;
    case at::kBool: return SERRY_BOOL;
    default: return serry_dtype{};
  }
}

class Call {
 public:
  explicit Call(serry_op op) { call.op = static_cast<uint8_t>(op), call.memory = SERRY_HOST_MEMORY; }

  // memory is t's, dense. t must outlive the call.
  serry_buffer memory(const at::Tensor& t, Use use) {
    used_.push_back({&t, use});
    if (C10_UNLIKELY(!t.is_cpu() || stream_)) on_device(t);
    if (C10_LIKELY(t.layout() == at::kStrided && t.is_contiguous() && !t.is_conj() && !t.is_neg()))
      return {use == Read ? const_cast<void*>(t.const_data_ptr()) : t.mutable_data_ptr(), t.nbytes()};
    check_layout(t);
    return staging.add(t, use & Read, use & Write && use != Echo);
  }

  void in(serry_buffer b) { in_.push_back(b); }
  void out(serry_buffer b) { out_.push_back(b); }
  void in(const at::Tensor& t) { in(memory(t, Read)); }
  void out(const at::Tensor& t) { out(memory(t, Write)); }
  void both(const at::Tensor& t, Use use = Both) {
    const auto b = memory(t, use);
    in(b), out(b);
  }
  void in_part(uint64_t bytes) { in_parts_.push_back(bytes); }
  void out_part(uint64_t bytes) { out_parts_.push_back(bytes); }

  // moves says what elements an operation moves; a type that the library does not know goes as bytes.
  void moves(at::ScalarType t) {
    const auto d = element(t);
    call.dtype = static_cast<uint8_t>(d ? d : SERRY_U8);
  }

  // reduces says what is done with them.
  void reduces(at::ScalarType t, const c10d::ReduceOp& op) {
    call.dtype = static_cast<uint8_t>(element(t));
    TORCH_CHECK(call.dtype, "serry: reductions do not support the dtype ", t);
    switch (op.op_) {
      case c10d::ReduceOp::SUM: call.reduce = SERRY_SUM; return;
      case c10d::ReduceOp::AVG: call.reduce = SERRY_AVG; return;
      case c10d::ReduceOp::PRODUCT: call.reduce = SERRY_PRODUCT; return;
      case c10d::ReduceOp::MIN: call.reduce = SERRY_MIN; return;
      case c10d::ReduceOp::MAX: call.reduce = SERRY_MAX; return;
      case c10d::ReduceOp::BAND: call.reduce = SERRY_BAND; return;
      case c10d::ReduceOp::BOR: call.reduce = SERRY_BOR; return;
      case c10d::ReduceOp::BXOR: call.reduce = SERRY_BXOR; return;
      case c10d::ReduceOp::PREMUL_SUM: {
        const auto* with = dynamic_cast<const c10d::NCCLPreMulSumSupplement*>(op.supplement_.get());
        TORCH_CHECK(with, "serry: ReduceOp.PREMUL_SUM needs a factor");
        call.factor = with->tensor_factor.defined() ? with->tensor_factor.item<double>() : with->double_factor;
        call.reduce = SERRY_PREMUL_SUM;
        return;
      }
      default: TORCH_CHECK(false, "serry: unsupported ReduceOp ", static_cast<int>(op.op_));
    }
  }

  // renumber turns the root and the order of the per-rank parts from torch's numbering into the library's.
  void renumber(const Numbering& numbering) {
    const auto is = [&](auto... ops) { return ((call.op == ops) || ...); };
    if (is(SERRY_OP_BROADCAST, SERRY_OP_REDUCE, SERRY_OP_GATHER, SERRY_OP_SCATTER, SERRY_OP_SEND, SERRY_OP_RECV))
      call.root = numbering.to_library(call.root);
    if (is(SERRY_OP_ALL_TO_ALL, SERRY_OP_REDUCE_SCATTER, SERRY_OP_SCATTER)) reorder(in_, in_parts_, numbering);
    if (is(SERRY_OP_ALL_TO_ALL, SERRY_OP_ALL_GATHER, SERRY_OP_GATHER)) reorder(out_, out_parts_, numbering);
  }

  // stream is the one after whose present work the operation starts, if its tensors are on a GPU. After detach it is the idle one.
  const std::optional<c10::Stream>& stream() const { return stream_; }

  // use_current_stream makes the operation follow the calling thread's stream.
  void use_current_stream() {
    stream_ = current_stream(*watch_.device);
    call.stream = stream_handle(*stream_);
  }

  // captured reports whether the caller's stream is capturing a graph.
  bool captured() const { return captured_; }

  // for_replay returns a copy that has only the addresses, so that the graph's pool can reuse the memory of the tensors.
  Call for_replay() const {
    Call copy = *this;
    copy.used_.clear(), copy.staging = {}, copy.captured_ = false;
    return copy;
  }

  // detach is for an operation that goes on after the caller's return. What the caller enqueues later does not delay it. The library
  // notes the place in the caller's stream when it gets the operation, so only one that is held needs a side stream.
  void detach(bool held) {
    if (!stream_) return;
    const auto idle = idle_stream(stream_->device());
    if (held) {
      side_ = std::make_shared<SideStream>(*stream_);
      call.stream = stream_handle(side_->stream());
      staging.copy_on(side_->stream());
    }
    for (const auto& u : used_) record_stream(*u.tensor, held ? side_->stream() : idle);
    stream_ = idle;
  }

  // ready has the struct point to what was collected.
  const serry_call& ready() {
    call.in = in_.data(), call.in_count = static_cast<uint32_t>(in_.size());
    call.out = out_.data(), call.out_count = static_cast<uint32_t>(out_.size());
    call.in_parts = in_parts_.empty() ? nullptr : in_parts_.data();
    call.out_parts = out_parts_.empty() ? nullptr : out_parts_.data();
    return call;
  }

  // For an operation that goes on after the caller's return: all whose memory the library uses; what it writes.
  std::vector<at::Tensor> held() const {
    std::vector<at::Tensor> r;
    for (const auto& u : used_) r.push_back(*u.tensor);
    return r;
  }
  std::vector<at::Tensor> results() const {
    std::vector<at::Tensor> r;
    for (const auto& u : used_)
      if (u.use & Write) r.push_back(*u.tensor);
    return r;
  }
  // For profilers: what is sent, or, where nothing is, what is received in.
  std::vector<at::Tensor> inputs() const {
    std::vector<at::Tensor> r;
    for (const auto& u : used_)
      if (u.use & Read) r.push_back(*u.tensor);
    return r.empty() ? results() : r;
  }

  serry_call call = SERRY_INIT(serry_call);
  Staging staging;
  bool in_reduction = false; // it is a gather that a sparse all_reduce is made of

 private:
  using Pieces = c10::SmallVector<serry_buffer, 4>;
  using Parts = c10::SmallVector<uint64_t, 8>;

  static void check_layout(const at::Tensor& t) {
    TORCH_CHECK(t.layout() == at::kStrided, "serry: tensors with layout ", t.layout(), " are supported only by all_reduce");
  }

  void on_device(const at::Tensor& t) {
    check_layout(t);
    const auto first = used_.front().tensor->device();
    TORCH_CHECK(t.device() == first, "serry: all tensors of an operation must be on the same device, but got ", first, " and ", t.device());
    if (stream_) return;
    watch_.device = first;
    use_current_stream();
    captured_ = capturing(*stream_), call.memory = SERRY_GPU_MEMORY;
  }

  // reorder cuts the pieces at the borders between the ranks' parts, and lists the parts in the library's order. No data moves.
  static void reorder(Pieces& pieces, Parts& parts, const Numbering& numbering) {
    const auto ranks = numbering.size();
    uint64_t total = 0;
    for (const auto& p : pieces) total += p.bytes;
    if (total == 0) return;
    std::vector<Pieces> by_rank(ranks);
    auto next = pieces.begin();
    for (size_t r = 0; r < ranks; r++)
      for (auto left = parts.empty() ? total / ranks : parts[r]; left > 0;) {
        const auto bytes = std::min(left, next->bytes);
        if (bytes > 0) by_rank[r].push_back({next->data, bytes});
        next->data = static_cast<char*>(next->data) + bytes, next->bytes -= bytes, left -= bytes;
        if (next->bytes == 0) ++next;
      }
    const Parts given = parts;
    pieces.clear();
    for (size_t r = 0; r < ranks; r++) {
      const int from = numbering.to_torch(static_cast<int>(r));
      pieces.append(by_rank[from]);
      if (!parts.empty()) parts[r] = given[from];
    }
  }

  struct Used {
    const at::Tensor* tensor;
    Use use;
  };
  Pieces in_, out_;
  Parts in_parts_, out_parts_;
  c10::SmallVector<Used, 4> used_;
  std::optional<c10::Stream> stream_;
  std::shared_ptr<SideStream> side_;
  bool captured_ = false;
  GPUWatch watch_;
};

} // namespace serry
