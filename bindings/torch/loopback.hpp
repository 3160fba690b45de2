// Loopback holds the messages of one batch_isend_irecv from a rank to itself. As in NCCL, they are copies,
// and each needs its counterpart in the same batch.
#pragma once

#include "staging.hpp"

#include <algorithm>
#include <string>
#include <utility>
#include <vector>

namespace serry {

struct Loopback {
  using Message = std::pair<int, at::Tensor>; // with its tag
  std::vector<Message> sends, receives;

  // deliver matches the messages of each tag in their order. where is the beginning of its errors.
  void deliver(const std::string& where) {
    TORCH_CHECK(sends.size() == receives.size(), where, "each send to the own rank needs a receive, ", "but the batch has ", sends.size(),
                " sends and ", receives.size(), " receives");
    const auto by_tag = [](const Message& a, const Message& b) { return a.first < b.first; };
    std::stable_sort(sends.begin(), sends.end(), by_tag);
    std::stable_sort(receives.begin(), receives.end(), by_tag);
    const at::NoGradGuard plain;
    for (size_t i = 0; i < sends.size(); i++) {
      const auto &from = sends[i].second, &to = receives[i].second;
      const bool fits = from.scalar_type() == to.scalar_type() && from.numel() == to.numel();
      TORCH_CHECK(fits && sends[i].first == receives[i].first, where, "the send to the own rank with tag ", sends[i].first,
                  " needs a receive with the same tag, dtype and number of elements");
      to.copy_(from.reshape(to.sizes()));
    }
  }
};

} // namespace serry
