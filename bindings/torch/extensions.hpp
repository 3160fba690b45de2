// Extensions are torch's ephemeral timeouts. Each adds to the timeout of all operations that are issued from then on, until the first of
// those has ended.
#pragma once

#include "work.hpp"

namespace serry {

class Extensions {
 public:
  bool any() const { return any_.load(std::memory_order_acquire); }

  void add(Milliseconds length) {
    if (length.count() > 0) keep({{std::min(length, Longest), nullptr}});
  }

  // apply calls issue with the sum of the extensions that are in force, and returns its Work. Nothing is locked meanwhile, because asking
  // a Work whether it has ended may take the GIL.
  template <class Issue> c10::intrusive_ptr<c10d::Work> apply(Issue issue) {
    auto all = take();
    std::erase_if(all, [](const Extension& e) { return e.first && e.first->isCompleted(); });
    Milliseconds sum{0};
    for (const auto& e : all) sum = std::min(sum + e.length, Longest);
    auto work = issue(sum);
    for (auto& e : all)
      if (!e.first) e.first = work;
    keep(all);
    return work;
  }

 private:
  struct Extension {
    Milliseconds length;
    c10::intrusive_ptr<c10d::Work> first; // null until an operation is issued
  };

  void keep(const std::vector<Extension>& more) {
    const std::lock_guard lock(mutex_);
    all_.insert(all_.end(), more.begin(), more.end());
    any_ = !all_.empty();
  }

  std::vector<Extension> take() {
    const std::lock_guard lock(mutex_);
    any_ = false;
    return std::exchange(all_, {});
  }

  std::atomic<bool> any_ = false;
  std::mutex mutex_;
  std::vector<Extension> all_;
};

} // namespace serry
