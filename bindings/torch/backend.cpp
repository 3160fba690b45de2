// How a group begins and ends.
#include "backend.hpp"

#include "parting.hpp"
#include "store.hpp"
#include "store_watch.hpp"

#include <ATen/ops/from_blob.h>

#include <algorithm>

namespace serry {

serry_info about(serry_group group) {
  auto info = SERRY_INIT(serry_info);
  auto e = SERRY_INIT(serry_error);
  check(lib.group_info(group, &info, &e), e);
  return info;
}

namespace {

std::mutex worlds_mutex;
std::vector<std::weak_ptr<World>> worlds;

std::vector<std::weak_ptr<World>> take_worlds() {
  const std::lock_guard lock(worlds_mutex);
  return std::exchange(worlds, {});
}

// drain waits for the held collectives of a world before it is left, at most as long as serry_leave would. It reports whether all have
// started.
bool drain(serry_group world, int64_t timeout) {
  if (!Order::busy()) return true;
  auto info = SERRY_INIT(serry_info);
  if (lib.group_info(world, &info, nullptr) != SERRY_OK) return true;
  const auto end = Order::Clock::now() + (timeout > 0 ? std::chrono::nanoseconds(timeout) : std::chrono::minutes(1));
  while (!Order::drain_for({world, 0}, Milliseconds(100)))
    if (Order::Clock::now() > end || interrupted()) return false;
  return true;
}

} // namespace

World::~World() {
  if (!over_.exchange(true)) lib.close(group, nullptr);
}

void World::leave_all(int64_t timeout) {
  for (const auto& w : take_worlds())
    if (const auto world = w.lock()) world->end(timeout);
}

void World::abort_each(const char* why) {
  std::unique_lock lock(worlds_mutex);
  const auto all = worlds;
  lock.unlock();
  for (const auto& w : all)
    if (const auto world = w.lock(); world && !world->over_) lib.abort(world->group, why, nullptr);
}

void leave_if_gpu_failed(c10::Device device) noexcept {
  auto e = SERRY_INIT(serry_error);
  if (lib.gpu_check && lib.gpu_check(device.index(), &e) == SERRY_ERR_CLOSED) World::abort_each(e.text);
}

void World::abort_all(const std::string& why) {
  for (const auto& w : take_worlds())
    if (const auto world = w.lock(); world && !world->over_.exchange(true)) {
      lib.abort(world->group, why.c_str(), nullptr);
      lib.close(world->group, nullptr);
    }
}

void World::end(int64_t timeout) {
  if (handling) { // the call that waits below us uses its memory
    lib.abort(group, "a signal handler destroyed the process group", nullptr);
    return;
  }
  if (!over_.exchange(true) && (!drain(group, timeout) || lib.leave(group, timeout, nullptr) != SERRY_OK)) lib.close(group, nullptr);
}

void World::leave(int64_t timeout) {
  may_wait();
  const bool drained = drain(group, timeout);
  raised();
  TORCH_CHECK_WITH(DistBackendError, drained, "serry: leave timed out waiting for earlier collectives and their callbacks; this rank is still a member");
  if (over_.exchange(true)) return;
  auto e = SERRY_INIT(serry_error);
  const int code = lib.leave(group, timeout, &e);
  over_ = code == SERRY_OK;
  check(code, e);
}

void World::abort(serry_group g, const std::string& why) {
  lib.abort(g, why.c_str(), nullptr);
  if (g == group) return;
  const std::lock_guard lock(mutex_);
  aborted_.push_back(g);
}

void World::abort_after_handler(serry_group g) {
  destroyed_in_handler.push_back(g);
  const std::lock_guard lock(mutex_);
  aborted_.push_back(g);
}

void World::tidy() {
  std::vector<serry_group> gone;
  {
    const std::lock_guard lock(mutex_);
    gone.swap(aborted_);
  }
  for (const auto g : gone) {
    lib.abort(g, "a signal handler destroyed the group", nullptr); // any other has failed already
    lib.close(g, nullptr);
  }
}

void World::part(serry_group g, const std::string& name, std::chrono::nanoseconds patience) {
  const auto parting = Parting::begin(group, g);
  const std::lock_guard lock(mutex_);
  std::erase_if(parting_, [](auto& p) { return p.second->wait({}); });
  if (parting->wait(parting_.empty() ? patience : patience.zero())) return;
  parting_.insert_or_assign(name, parting);
}

void World::vacant(const std::string& name, Milliseconds timeout) {
  std::shared_ptr<Parting> before;
  {
    const std::lock_guard lock(mutex_);
    if (const auto p = parting_.find(name); p != parting_.end()) before = p->second;
  }
  const auto end = std::chrono::steady_clock::now() + std::min(timeout, Longest);
  while (before && !before->wait(Milliseconds(100))) {
    if (interrupted()) raised();
    TORCH_CHECK_WITH(DistBackendError, std::chrono::steady_clock::now() < end, "serry: cannot create group ", name, " again: after ",
                     timeout.count(), " ms, other ranks have still not destroyed the previous group of that name");
  }
}

c10::intrusive_ptr<Backend> Backend::join(StorePtr store, int rank, int size, const Settings& s) {
  std::optional<Meeting> meeting;
  if (store) meeting.emplace(store);
  auto c = SERRY_INIT(serry_config);
  c.rank = rank, c.ranks = size, c.capacity = s.capacity;
  c.name = s.name.c_str(), c.store = meeting ? meeting->table() : nullptr;
  c.peers = s.peers.empty() ? nullptr : s.peers.c_str();
  c.via = s.via.empty() ? nullptr : s.via.c_str();
  c.keep = s.keep.empty() ? nullptr : s.keep.c_str();
  c.keep_messages = 1;
  c.engine = s.engine;
  c.load_experts = reinterpret_cast<decltype(c.load_experts)>(s.load_experts);
  c.rejoin = s.rejoin, c.mode = s.mode, c.timeout = nanoseconds(s.timeout);
  serry_group group = 0;
  auto joined = SERRY_INIT(serry_joined);
  auto e = SERRY_INIT(serry_error);
  check(lib.join(&c, nanoseconds(s.timeout), &group, &joined, &e), e);
  auto world = std::make_shared<World>(group, joined);
  {
    const std::lock_guard lock(worlds_mutex);
    std::erase_if(worlds, [](auto& w) { return w.expired(); });
    worlds.push_back(world);
  }
  return c10::intrusive_ptr<Backend>::make(group, std::move(world), std::move(store), about(group), s);
}

c10::intrusive_ptr<Backend> Backend::rejoin(Milliseconds timeout) const {
  auto s = settings_;
  s.rejoin = true, s.timeout = timeout;
  return join(store_, getRank(), founders_, s);
}

c10::intrusive_ptr<Backend> Backend::group(const std::vector<int>& ranks, const Settings& s) {
  may_wait();
  world()->tidy();
  world_->vacant(s.name, s.timeout);
  auto c = SERRY_INIT(serry_group_config);
  c.name = s.name.c_str(), c.existing = s.rejoin;
  c.mode = s.mode, c.timeout = nanoseconds(s.timeout);
  auto members = ranks;
  for (auto& r : members) r = numbering().to_library(r);
  serry_group group = 0;
  auto e = SERRY_INIT(serry_error);
  check(lib.group_new(handle(), members.data(), static_cast<uint32_t>(ranks.size()), &c, &group, &e), e, state_.get());
  auto info = SERRY_INIT(serry_info);
  info.rank = static_cast<int32_t>(std::find(ranks.begin(), ranks.end(), getRank()) - ranks.begin()), info.ranks = static_cast<int32_t>(ranks.size());
  info.mode = s.mode == SERRY_DEFAULT_MODE && stopping().continues ? SERRY_CONTINUE : s.mode;
  auto made = c10::intrusive_ptr<Backend>::make(group, world_, store_, info, s, Numbering(members));
  if (group && !s.rejoin && made->info().mode == SERRY_RAISE) made->stopping().started(made->info());
  return made;
}

Backend::Backend(serry_group group, std::shared_ptr<World> world, StorePtr store, const serry_info& info, const Settings& s, Numbering numbering)
    : c10d::Backend(info.rank, info.ranks), group_(group), world_(std::move(world)), store_(std::move(store)), settings_(s),
      options_(c10::make_intrusive<Options>("serry", s.timeout)), founders_(info.ranks),
      ranks_{world_ && group == world_->group ? &world_->ranks : &founders_} {
  options_->group_name = s.name;
  state_->numbering = std::move(numbering);
  state_->stopping.choice = s.choice, state_->stopping.continues = info.mode == SERRY_CONTINUE;
  if (group) ++world_->groups;
}

Backend::~Backend() {
  const auto g = release();
  if (!g) return;
  if (g != world_->group) world_->part(g, settings_.name, {});
  --world_->groups;
}

serry_group Backend::release() {
  const auto g = group_.exchange(0);
  if (g) lib.mirror(g, nullptr, 0, nullptr); // its memory ends with us
  return g;
}

serry_group Backend::handle() const {
  const auto g = group_.load(std::memory_order_relaxed);
  if (!g) world();
  TORCH_CHECK(g, "serry: group ", settings_.name, " has been destroyed in this process. Create a new one with init_process_group or new_group");
  return g;
}

const std::shared_ptr<World>& Backend::world() const {
  TORCH_CHECK(world_, "serry: group ", settings_.name, " has no members yet: it was created with enable_reconfigure, so call reconfigure first");
  return world_;
}

serry_info Backend::info() const {
  auto info = about(handle());
  numbering().to_torch(info);
  return info;
}

bool Backend::is_subgroup() const { return world_ && ranks_.of != &world_->ranks; }

std::string Backend::here(const char* what) const {
  if (!is_subgroup()) return c10::str("serry: ", what, " on rank ", getRank(), " of ", int{ranks_}, ": ");
  return c10::str("serry: ", what, " on group rank ", getRank(), " of ", int{ranks_}, " (global rank ", world_->rank, "): ");
}

std::shared_ptr<const serry_error> Backend::failure() const {
  const std::lock_guard replacing(state_mutex_);
  const std::lock_guard lock(state_->mutex);
  return state_->last;
}

// If the kernels cannot be loaded, the first operation on that GPU reports why.
void Backend::eagerConnectSingleDevice(at::Device device) {
  if (device.is_cuda()) lib.gpu_prepare(device.index(), nullptr);
}

void Backend::setTimeout(Milliseconds timeout) { timeout_ = nanoseconds(timeout), options_->timeout = timeout; }

c10d::ErrorType Backend::getError() {
  const auto e = failure();
  if (!e) return c10d::ErrorType::SUCCESS;
  switch (e->code) {
    case SERRY_ERR_TIMEOUT:
    case SERRY_ERR_LATE: return c10d::ErrorType::TIMEOUT;
    case SERRY_ERR_RANK_LOST:
    case SERRY_ERR_SOURCE_LOST:
    case SERRY_ERR_FAILED: return c10d::ErrorType::REMOTE_ERROR;
    default: return c10d::ErrorType::COMM_ERROR;
  }
}

c10::intrusive_ptr<c10d::Backend> Backend::split(const StorePtr&, const std::vector<int>& ranks, const c10::intrusive_ptr<Options>& o) {
  if (std::find(ranks.begin(), ranks.end(), getRank()) == ranks.end()) return nullptr;
  auto s = settings_;
  s.name = o->group_name, s.timeout = o->timeout, s.rejoin = false;
  return group(ranks, s);
}

c10::intrusive_ptr<c10d::Backend> Backend::merge(const StorePtr& store, const c10::intrusive_ptr<Options>& o, const int& rank, const int& size) {
  auto s = settings_;
  s.name = o->group_name, s.timeout = o->timeout, s.rejoin = false, s.peers.clear(), s.keep.clear(), s.capacity = 0;
  return join(store, rank, size, s);
}

// What was issued before needs no abort: who is lost ends it.
c10::intrusive_ptr<c10d::Backend> Backend::shrink(const std::vector<int64_t>& exclude, int, const c10::intrusive_ptr<Options>& o) {
  std::vector<int> stay;
  for (int r = 0; r < ranks_; r++)
    if (std::find(exclude.begin(), exclude.end(), r) == exclude.end()) stay.push_back(r);
  auto s = settings_;
  s.rejoin = false;
  s.name = o && !o->group_name.empty() ? o->group_name : c10::str(s.name, " without ", c10::Join(",", exclude));
  return group(stay, s);
}

void Backend::abort() {
  const auto g = release();
  if (!g) return;
  world_->abort(g, c10::str("the program aborted the group on global rank ", world_->rank));
  if (--world_->groups == 0) world_->end(0);
}

// What has failed, or has gone on without this process, is over too: that is no error here. Who comes here by an exception must not
// wait for ranks that wait for it elsewhere, so the end of a group is waited for only for a moment: then a group that is made next finds
// its memory free.
void Backend::shutdown() {
  if (handling && !is_subgroup()) return abort();
  const auto g = release();
  if (!g) return;
  if (handling) { // the call that waits below us may be one of this group
    world_->abort_after_handler(g);
  } else if (is_subgroup() && state_->interrupts) { // the others are not destroying it, and lose this rank
    lib.give_up(g, nullptr);
    lib.close(g, nullptr);
  } else if (is_subgroup()) {
    world_->part(g, settings_.name, std::chrono::seconds(2));
  }
  if (--world_->groups == 0) {
    world_->end(0);
    if (settings_.store_port) await_store_end(settings_.store_port);
  }
  raised();
}

at::Tensor Backend::allocateTensor(long elements, at::TensorOptions options) {
  TORCH_CHECK(options.device().is_cpu(), here(__func__), "only CPU tensors can be allocated, but got device ", options.device());
  size_t bytes = 0;
  TORCH_CHECK(!__builtin_mul_overflow(elements, options.dtype().itemsize(), &bytes), here(__func__), "invalid number of elements: ", elements);
  void* memory = nullptr;
  auto e = SERRY_INIT(serry_error);
  check(lib.alloc(world()->group, bytes, &memory, &e), e);
  return at::from_blob(memory, {elements}, lib.free, options);
}

} // namespace serry
