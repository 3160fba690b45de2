// The c10d::Backend "serry": torch's tensors and options in, one call of the library out. What happens then is the library's.
#pragma once

#include "compat.hpp"
#include "extensions.hpp"
#include "loopback.hpp"
#include "work.hpp"

#include <torch/csrc/distributed/c10d/Backend.hpp>

#include <atomic>
#include <map>
#include <set>

namespace serry {

using Tensors = std::vector<at::Tensor>;
using WorkPtr = c10::intrusive_ptr<c10d::Work>;
using StorePtr = c10::intrusive_ptr<c10d::Store>;

// about is what the library says of a group.
serry_info about(serry_group group);

class Parting;

// World is this process's membership. It ends when the last group that needs it is shut down: what shrink_group makes outlives
// the group that it was made of.
class World {
 public:
  World(serry_group group, const serry_joined& joined)
      : group(group), replacement(joined.replacement != 0), boundary(joined.boundary), rank(about(group).rank),
        timeout(about(group).timeout), ranks(about(group).ranks), entry(replacement ? boundary : 0) {}
  ~World(); // without a word to the others, if nobody has left it
  void leave(int64_t timeout); // throws what goes wrong; then this process is a member still, or is leaving: call it again
  void abort(serry_group g, const std::string& why);
  // abort_after_handler ends a subgroup in a signal handler. It fails only if the handler returns, or in tidy.
  // A handler that raises usually ends the process, which the others should see as a loss.
  void abort_after_handler(serry_group g);
  static inline std::vector<serry_group> destroyed_in_handler; // only the main thread uses it
  void tidy(); // gives the memory of aborted groups back
  // part ends a subgroup in order. It waits at most so long for the others, and not at all while they are late with another one.
  void part(serry_group g, const std::string& name, std::chrono::nanoseconds patience);
  void vacant(const std::string& name, Milliseconds timeout); // waits until a group that was destroyed here is so on all ranks
  void end(int64_t timeout);   // in order if that can be
  void grown() { ranks = about(group).ranks; } // after a Boundary
  static void leave_all(int64_t timeout); // at the end of the process
  static void abort_each(const char* why); // their groups stay, and their calls fail
  static void abort_all(const std::string& why); // at the end of a process that has failed: the others see a death

  std::atomic<int> groups = 0; // that are not shut down
  const serry_group group;
  const bool replacement; // it came into a running world,
  const uint64_t boundary; // at this Boundary
  const int rank;          // of this process
  const int64_t timeout;   // of its group; asking for it again would count as a look at the active ranks (serry_resume)
  std::atomic<int> ranks;  // active or not
  std::atomic<uint64_t> entry; // the last Boundary at which somebody came in

 private:
  std::atomic<bool> over_ = false;
  std::mutex mutex_;
  std::vector<serry_group> aborted_;
  std::map<std::string, std::shared_ptr<Parting>> parting_; // by name, those that others are late with
};

// Size is how many ranks a group has, active or not; the world's grows.
struct Size {
  const std::atomic<int>* of;
  operator int() const { return *of; }
};

// Settings are those of a group that can be chosen.
struct Settings {
  std::string name;
  Milliseconds timeout{0};
  serry_mode mode = SERRY_RAISE;
  Choice choice = Choice::None;
  int capacity = 0;
  bool rejoin = false;
  std::string peers;
  std::string via;
  std::string keep;
  int store_port = 0; // of a store that rank 0 serves, on the other ranks: see await_store_end
  uint64_t engine = 0;
  uintptr_t load_experts = 0;  // the address of a serry_config.load_experts
};

class Backend final : public c10d::Backend {
 public:
  // join makes a world: this process is rank of size.
  static c10::intrusive_ptr<Backend> join(StorePtr store, int rank, int size, const Settings& s);
  // rejoin makes a new backend for the world that has evicted this process. It waits for the others to admit it at a Boundary.
  c10::intrusive_ptr<Backend> rejoin(Milliseconds timeout) const;
  // group makes one of some ranks of this group, which alone call it. With rejoin the others made it before this process came;
  // if they have destroyed it since, it is so here from the beginning.
  c10::intrusive_ptr<Backend> group(const std::vector<int>& ranks, const Settings& s);

  Backend(serry_group group, std::shared_ptr<World> world, StorePtr store, const serry_info& info, const Settings& s,
          Numbering numbering = {});
  ~Backend() override;

  const std::string getBackendName() const override { return "serry"; }
  c10::intrusive_ptr<Options> getBackendOptions() override { return options_; }
  bool supportsSplitting() const override { return true; }
  bool supportsCoalescing() const override { return true; }
  bool supportsShrinking() const SERRY_SINCE_2_10 { return true; }
  void eagerConnectSingleDevice(at::Device device) override; // torch calls it for a group with a device_id
  void setTimeout(Milliseconds timeout) override;
  void addEphemeralTimeout(const Milliseconds& timeout) { extensions_.add(timeout); } // overrides where torch has it

  WorkPtr broadcast(Tensors& tensors, const c10d::BroadcastOptions& o) override;
  WorkPtr allreduce(Tensors& tensors, const c10d::AllreduceOptions& o) override;
  WorkPtr allreduce_sparse(Tensors& tensors, const c10d::AllreduceOptions& o) override { return allreduce(tensors, o); }
  WorkPtr allreduce_coalesced(Tensors& tensors, const c10d::AllreduceCoalescedOptions& o) override;
  WorkPtr reduce(Tensors& tensors, const c10d::ReduceOptions& o) override;
  WorkPtr allgather(std::vector<Tensors>& outs, Tensors& ins, const c10d::AllgatherOptions& o) override;
  WorkPtr allgather_coalesced(std::vector<Tensors>& outs, Tensors& ins, const c10d::AllgatherOptions& o) override;
  WorkPtr SERRY_ALL_GATHER_SINGLE(at::Tensor& out, at::Tensor& in, const c10d::AllgatherOptions& o) override;
  WorkPtr SERRY_ALL_GATHER_SINGLE_COALESCED(Tensors& outs, Tensors& ins, const c10d::AllgatherOptions& o) override;
  WorkPtr gather(std::vector<Tensors>& outs, Tensors& ins, const c10d::GatherOptions& o) override;
  WorkPtr SERRY_GATHER_SINGLE(at::Tensor& out, at::Tensor& in, const c10d::GatherOptions& o); // overrides where torch has it
  WorkPtr scatter(Tensors& outs, std::vector<Tensors>& ins, const c10d::ScatterOptions& o) override;
  WorkPtr reduce_scatter(Tensors& outs, std::vector<Tensors>& ins, const c10d::ReduceScatterOptions& o) override;
  WorkPtr SERRY_REDUCE_SCATTER_SINGLE(at::Tensor& out, at::Tensor& in, const c10d::ReduceScatterOptions& o) override;
  WorkPtr SERRY_REDUCE_SCATTER_SINGLE_COALESCED(Tensors& outs, Tensors& ins, const c10d::ReduceScatterOptions& o) override;
  WorkPtr alltoall(Tensors& outs, Tensors& ins, const c10d::AllToAllOptions& o) override;
  WorkPtr SERRY_ALL_TO_ALL_SINGLE(at::Tensor& out, at::Tensor& in, std::vector<int64_t>& out_splits, std::vector<int64_t>& in_splits,
                        const c10d::AllToAllOptions& o) override;
  WorkPtr send(Tensors& tensors, int to, int tag) override;
  WorkPtr recv(Tensors& tensors, int from, int tag) override;
  WorkPtr recvAnysource(Tensors& tensors, int tag) override { return recv(tensors, SERRY_ANY_RANK, tag); }
  WorkPtr barrier(const c10d::BarrierOptions& o) override;
  void monitoredBarrier(const c10d::BarrierOptions& o, bool all) override;
  void startCoalescing() override;
  WorkPtr endCoalescing() override;

#if SERRY_TORCH < 216
  void setSequenceNumberForGroup() override {} // it begins with 0 everywhere
#endif
  uint64_t getSequenceNumberForGroup() override { return recount(), issued_; }

  c10::intrusive_ptr<c10d::Backend> split(const StorePtr& store, const std::vector<int>& ranks,
                                          const c10::intrusive_ptr<Options>& o) override;
  c10::intrusive_ptr<c10d::Backend> merge(const StorePtr& store, const c10::intrusive_ptr<Options>& o, const int& rank,
                                          const int& size) override;
  c10::intrusive_ptr<c10d::Backend> shrink(const std::vector<int64_t>& exclude, int flags, const c10::intrusive_ptr<Options>& o)
      SERRY_SINCE_2_10;
#ifdef C10D_BACKEND_HAS_RECONFIGURE
  // apart makes one that has no members until reconfigure is called. That must not be while another call is under way.
  static c10::intrusive_ptr<Backend> apart(StorePtr store, int rank, int size, const Settings& s);
  bool supportsReconfigure() const override { return true; }
  c10d::ReconfigureHandle get_reconfigure_handle() const override;
  WorkPtr reconfigure(const c10d::ReconfigureOptions& o) override;
#endif
  void abort() override;
  void shutdown() override;
  c10d::ErrorType getError() override;

  // The memory is serry_alloc's, which a forked child does not have.
  at::Tensor allocateTensor(long elements, at::TensorOptions options) override;
  bool supportsTensorAlloc(c10::DeviceIndex device) override { return device < 0; } // the CPU has no number

  bool open() const { return group_ != 0; }
  serry_group handle() const; // throws after shutdown
  const std::shared_ptr<World>& world() const; // throws before there is one
  GroupKey key() const { return {world()->group, handle()}; }
  const Numbering& numbering() const { return state_->numbering; }
  serry_info info() const; // in torch's numbering
  std::shared_ptr<const serry_error> failure() const;
  Stopping& stopping() { return state_->stopping; }
  Attendance& attendance() { return state_->attendance; }
  Forgiven& forgiven() { return state_->forgiven; }
  const Settings& settings() const { return settings_; }
  // labels returns the name and the description of the group, for traces.
  std::pair<std::string, std::string> labels() const {
    return {getGroupUid().empty() ? settings_.name : getGroupUid(), getGroupDesc()};
  }
  uint64_t entry() const { return world_ ? world_->entry.load() : 0; } // see World
  void recount(); // takes note of a new entry
  bool is_subgroup() const;
  int size_now() const { return ranks_; } // that of the world grows
  void keep(at::Tensor mirror) { mirror_ = std::move(mirror); }

 private:
  std::string here(const char* what) const; // "serry: all_reduce on rank 1 of 3: "
  serry_group release(); // the handle, which nobody else gets any more; 0 if somebody has it
  void check_device(c10::Device device) const;
  std::exception_ptr stop(bool collective);
  std::exception_ptr stop(const Call& c);
  WorkPtr to_self(c10d::OpType type, const at::Tensor& t, int tag);
  WorkPtr issue(Call& c, bool later, Milliseconds timeout);
  WorkPtr extended(Call& c, bool later, Milliseconds timeout);
  WorkPtr submit(Call& c, bool later, Milliseconds timeout);
  WorkPtr enqueue(Call& c, bool later, std::chrono::nanoseconds timeout, const Profiled& profiled);
  WorkPtr capture(Call& c, Milliseconds timeout);
  WorkPtr sparse(at::Tensor& t, const c10d::AllreduceOptions& o);

  std::atomic<serry_group> group_;
  std::shared_ptr<World> world_;
  const StorePtr store_;
  const Settings settings_;
  const c10::intrusive_ptr<Options> options_;
  std::shared_ptr<GroupState> state_ = std::make_shared<GroupState>(); // reconfigure replaces it
  mutable std::mutex state_mutex_; // for that, and for failure, which a supervisor may call meanwhile
  Extensions extensions_;
  std::atomic<int64_t> timeout_ = 0; // nanoseconds, if it was changed since
  const std::atomic<int> founders_;
  Size ranks_;
  std::atomic<uint64_t> since_ = 0; // the entry from which the next two count
  std::atomic<uint64_t> issued_ = 0;
  std::atomic<uint32_t> monitored_ = 0;
  std::atomic<uint64_t> messages_ = 0; // sends and receives, for traces
  bool together_ = false; // between startCoalescing and endCoalescing
  std::vector<WorkPtr> issued_together_;
  Loopback loopback_;
  at::Tensor mirror_; // the library writes to it
#ifdef C10D_BACKEND_HAS_RECONFIGURE
  mutable std::mutex reconfiguring_;
  mutable std::string me_; // this process's handle
  std::set<int64_t> uuids_;
#endif
};

} // namespace serry
