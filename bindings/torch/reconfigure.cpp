// torch's interface for groups whose members are chosen anew (from torch 2.14 on). Every choice is a world of its own, whose members meet
// in the store of the group; torch numbers the ranks as their handles are given.
#include "backend.hpp"

#ifdef C10D_BACKEND_HAS_RECONFIGURE

#include <random>

namespace serry {

c10::intrusive_ptr<Backend> Backend::apart(StorePtr store, int rank, int size, const Settings& s) {
  auto info = SERRY_INIT(serry_info);
  info.rank = rank, info.ranks = size;
  return c10::intrusive_ptr<Backend>::make(0, nullptr, std::move(store), info, s);
}

// A set of handles is in the order of the ranks that its processes began with.
c10d::ReconfigureHandle Backend::get_reconfigure_handle() const {
  const std::lock_guard lock(reconfiguring_);
  if (me_.empty()) {
    std::random_device draw;
    char text[64];
    std::snprintf(text, sizeof text, "%06d-%08x%08x%08x%08x", getRank(), draw(), draw(), draw(), draw());
    me_ = text;
  }
  return me_;
}

// The world before stays until the new one is there: who fails may try again, with another uuid.
WorkPtr Backend::reconfigure(const c10d::ReconfigureOptions& o) {
  may_wait();
  const auto me = get_reconfigure_handle();
  const std::lock_guard lock(reconfiguring_);
  std::vector<std::string> members;
  std::visit([&](const auto& handles) { members.assign(handles.begin(), handles.end()); }, o.handles);
  if (o.handles.index() == 0) std::sort(members.begin(), members.end());
  const auto place = std::find(members.begin(), members.end(), me);
  TORCH_CHECK(place != members.end(), here(__func__), "the ", members.size(), " handles do not include the handle of this process, ", me);
  TORCH_CHECK(uuids_.insert(o.uuid).second, here(__func__), "uuid ", o.uuid, " was already used; each reconfigure needs a new one");
  auto s = settings_;
  s.name = c10::str(settings_.name, "/", o.uuid), s.timeout = o.timeout.value_or(settings_.timeout);
  const auto next = join(store_, static_cast<int>(place - members.begin()), static_cast<int>(members.size()), s);
  const auto before = std::exchange(world_, next->world_);
  const bool had = release() != 0;
  rank_ = next->rank_, size_ = next->size_, ranks_ = next->ranks_;
  since_ = 0, issued_ = 0, monitored_ = 0; // its members have counted in different worlds
  next->stopping().in_mesh = stopping().in_mesh.load();
  next->stopping().sharded = stopping().sharded.load();
  next->stopping().spans_shards = stopping().spans_shards.load();
  {
    const std::lock_guard replacing(state_mutex_);
    state_ = next->state_; // the errors of the world before stay with its works
  }
  group_ = next->group_.exchange(0);
  if (timeout_ == 0) timeout_ = nanoseconds(settings_.timeout); // that of the new world is how long it was waited for
  if (had && --before->groups == 0) before->end(nanoseconds(std::chrono::seconds(2)));
  return barrier({});
}

} // namespace serry

#endif
