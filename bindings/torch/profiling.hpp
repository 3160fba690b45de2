// What torch's profiler learns of an operation. Tools align the ranks of a trace by the event record_param_comms, as for NCCL.
#pragma once

#include <ATen/record_function.h>
#include <torch/csrc/distributed/c10d/ParamCommsUtils.hpp>

#include <string>

namespace serry {

// Described is an operation, in the terms of record_param_comms.
struct Described {
  std::string collective, group, description;
  int rank = 0, size = 0;
  int64_t sequence = 0;
  bool message = false;
  int64_t in_elements = 0, out_elements = 0;
  at::ScalarType dtype = at::kByte;

  template <class In, class Out> void measure(const In& inputs, const Out& results) {
    for (const auto& t : inputs) in_elements += t.numel(), dtype = t.scalar_type();
    for (const auto& t : results) out_elements += t.numel();
  }
};

// recorded calls f inside the event.
template <class F> auto recorded(const Described& d, F f) {
  const std::vector<int64_t> even;
  const auto sequence = std::make_tuple(d.sequence, d.message);
  const auto group = std::make_tuple(d.group, d.description);
  RECORD_PARAM_COMMS(sequence, group, d.rank, d.collective.c_str(), d.in_elements, d.out_elements, d.dtype, even, even, -1, -1, d.size);
  return f();
}

} // namespace serry
