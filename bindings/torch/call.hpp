// A Call describes one operation to the library, and knows the tensors that it reads and writes.
//
// A dense tensor in host memory is used where it lies. Any other goes through a dense copy in host memory (pinned, for a device),
// on the stream that is current when the call is made; what the library wrote there is copied back when the operation has ended.
#pragma once

#include "errors.hpp"

#include <ATen/ATen.h>
#include <ATen/MemoryOverlap.h>
#include <c10/core/Event.h>
#include <c10/core/InferenceMode.h>
#include <c10/core/StreamGuard.h>
#include <c10/core/impl/VirtualGuardImpl.h>
#include <c10/util/SmallVector.h>
#include <torch/csrc/distributed/c10d/Types.hpp>

#include <optional>
#include <vector>

namespace serry {

enum Use { Read = 1, Write = 2, Both = 3 };

// A Copy is a result that is not yet where it belongs.
struct Copy {
  at::Tensor host, to;
};

// bring copies results home, on stream if that is a device's.
inline void bring(c10::ArrayRef<Copy> copies, const std::optional<c10::Stream>& stream) {
  const at::NoGradGuard plain; // the memory changes as it would have without a copy
  const c10::OptionalStreamGuard guard(stream);
  for (const auto& c : copies) {
    std::optional<c10::InferenceMode> mode; // this thread need not be in the one in which the operation was issued
    if (c.to.is_inference()) mode.emplace();
    c.to.copy_(c.host, /*non_blocking=*/true);
  }
}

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
  explicit Call(serry_op op) { call.op = static_cast<uint8_t>(op); }

  // memory is t's in host memory, dense. t must outlive the call.
  serry_buffer memory(const at::Tensor& t, Use use) {
    used_.push_back({&t, use});
    if (C10_LIKELY(t.device().is_cpu() && t.is_contiguous() && !t.is_conj() && !t.is_neg()))
      return {use == Read ? const_cast<void*>(t.const_data_ptr()) : t.mutable_data_ptr(), t.nbytes()};
    return through_copy(t, use);
  }

  void in(serry_buffer b) { in_.push_back(b); }
  void out(serry_buffer b) { out_.push_back(b); }
  void in(const at::Tensor& t) { in(memory(t, Read)); }
  void out(const at::Tensor& t) { out(memory(t, Write)); }
  void both(const at::Tensor& t) {
    const auto b = memory(t, Both);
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
    TORCH_CHECK(call.dtype, "serry: ", t, " cannot be reduced");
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
        TORCH_CHECK(with, "serry: a PREMUL_SUM without its factor");
        call.factor = with->tensor_factor.defined() ? with->tensor_factor.item<double>() : with->double_factor;
        call.reduce = SERRY_PREMUL_SUM;
        return;
      }
      default: TORCH_CHECK(false, "serry: there is no reduction ", static_cast<int>(op.op_));
    }
  }

  // ready has the struct point to what was collected, and waits for the copies to host memory.
  const serry_call& ready() {
    call.in = in_.data(), call.in_count = static_cast<uint32_t>(in_.size());
    call.out = out_.data(), call.out_count = static_cast<uint32_t>(out_.size());
    call.in_parts = in_parts_.empty() ? nullptr : in_parts_.data();
    call.out_parts = out_parts_.empty() ? nullptr : out_parts_.data();
    if (C10_UNLIKELY(stream_.has_value())) stream_->synchronize();
    return call;
  }

  // finish brings the results home, once the operation has ended well.
  void finish() const {
    if (C10_UNLIKELY(!copies_.empty())) bring(copies_, stream_);
  }

  // For an operation that goes on after the caller's return: all whose memory the library uses; what it writes; the rest of finish.
  std::vector<at::Tensor> held() const {
    std::vector<at::Tensor> r(hosts_.begin(), hosts_.end());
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
  const auto& copies() const { return copies_; }
  const auto& stream() const { return stream_; }

  serry_call call = SERRY_INIT(serry_call);

 private:
  serry_buffer through_copy(const at::Tensor& t, Use use) {
    const at::NoGradGuard plain;
    TORCH_CHECK(t.layout() == at::kStrided, "serry: a tensor with the layout ", t.layout(), " cannot be sent, except in all_reduce");
    auto how = t.options().device(at::kCPU).memory_format(at::MemoryFormat::Contiguous);
    if (!t.device().is_cpu()) {
      TORCH_CHECK(t.has_storage() && t.device().type() != at::kMeta, "serry: a tensor on ", t.device(), " has no memory");
      const auto s = c10::impl::VirtualGuardImpl(t.device().type()).getStream(t.device());
      TORCH_CHECK(!stream_ || *stream_ == s, "serry: the tensors of one operation lie on different devices");
      stream_ = s, how = how.pinned_memory(true);
    }
    if (use & Write) at::assert_no_internal_overlap(t);
    auto host = at::empty(t.sizes(), how);
    if (use & Read) host.copy_(t, /*non_blocking=*/true);
    if (use & Write) copies_.push_back({host, t});
    hosts_.push_back(host);
    return {host.mutable_data_ptr(), host.nbytes()};
  }

  struct Used {
    const at::Tensor* tensor;
    Use use;
  };
  c10::SmallVector<serry_buffer, 4> in_, out_;
  c10::SmallVector<uint64_t, 8> in_parts_, out_parts_;
  c10::SmallVector<Used, 4> used_;
  c10::SmallVector<at::Tensor, 1> hosts_;
  c10::SmallVector<Copy, 1> copies_;
  std::optional<c10::Stream> stream_;
};

} // namespace serry
