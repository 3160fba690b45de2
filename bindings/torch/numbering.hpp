// Numbering translates the ranks of a group made with new_group(sort_ranks=False). torch numbers its members in the order given, and the
// library numbers them in ascending order of their ranks in the world.
#pragma once

#include "serry.h"

#include <c10/util/StringUtil.h>

#include <algorithm>
#include <array>
#include <numeric>
#include <vector>

namespace serry {

class Numbering {
 public:
  Numbering() = default;

  // members are the library's ranks in the parent group, in torch's order.
  explicit Numbering(const std::vector<int>& members) {
    if (std::is_sorted(members.begin(), members.end())) return;
    torch_.resize(members.size()), library_.resize(members.size());
    std::iota(torch_.begin(), torch_.end(), 0);
    std::sort(torch_.begin(), torch_.end(), [&](int a, int b) { return members[a] < members[b]; });
    for (size_t r = 0; r < torch_.size(); r++) library_[torch_[r]] = static_cast<int>(r);
  }

  // differs reports whether there is anything to translate.
  bool differs() const { return !torch_.empty(); }
  size_t size() const { return torch_.size(); }

  // Values that are not ranks of the group, such as SERRY_ANY_RANK, stay as they are.
  int to_library(int rank) const { return look_up(library_, rank); }
  int to_torch(int rank) const { return look_up(torch_, rank); }

  void to_torch(serry_result& r) const { r.peer = to_torch(r.peer), to_torch(r.active); }
  void to_torch(serry_info& i) const { i.rank = to_torch(i.rank), to_torch(i.active), to_torch(i.joined); }
  void to_torch(serry_error& e) const { e.rank = to_torch(e.rank), e.peer = to_torch(e.peer), to_torch(e.lost); }

  // legend explains the ranks in a message of the library. It is empty if they need no explanation.
  std::string legend() const {
    if (!differs()) return "";
    return c10::str(
        " (a group rank in this message counts the members in ascending order; because of sort_ranks=False, torch numbers them ",
        c10::Join(", ", torch_), ")");
  }

 private:
  static int look_up(const std::vector<int>& table, int rank) {
    return rank >= 0 && static_cast<size_t>(rank) < table.size() ? table[rank] : rank;
  }

  void to_torch(uint64_t (&mask)[SERRY_MAX_RANKS / 64]) const {
    if (!differs()) return;
    std::array<uint64_t, SERRY_MAX_RANKS / 64> translated{};
    for (size_t r = 0; r < torch_.size(); r++)
      if (mask[r / 64] >> r % 64 & 1) translated[torch_[r] / 64] |= uint64_t{1} << torch_[r] % 64;
    std::copy(translated.begin(), translated.end(), mask);
  }

  std::vector<int> torch_; // by the library's rank
  std::vector<int> library_; // by torch's rank
};

} // namespace serry
