// The state of the test driver. One mutex guards all of it. streams.cpp says when work runs.
#pragma once

#include <atomic>
#include <chrono>
#include <condition_variable>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <deque>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "../../cuda_types.h"
#include "device.h"

#define EXPORT extern "C" __attribute__((visibility("default")))

// The definitions must match what the production code declares.
#define F(name, parameters) EXPORT CUresult name parameters;
#include "../../cuda_functions.h"
#undef F

struct CUgraph_st;

namespace sim {

struct Stream;

// Mark is the first count operations of a stream.
struct Mark {
  std::shared_ptr<Stream> stream;
  uint64_t count = 0;
};

struct Operation {
  std::vector<Mark> after;
  std::function<CUresult()> run; // may be empty; a failure is sticky, but after CUDA_ERROR_NOT_READY it is called again
  const volatile uint32_t* gate; // if set, the stream stops here until it is not 0
  std::chrono::steady_clock::time_point due; // and until then
};

struct Thread;

struct Capture {
  uint64_t id;
  CUstreamCaptureMode mode;
  const Thread* began_on;
  std::unique_ptr<CUgraph_st> graph; // null once the capture has ended
  std::vector<std::shared_ptr<Stream>> streams; // the one that began it, and those that were forked from that
  bool invalid = false;
};

// NodeCounts has, for each stream of a capture, the number of its nodes that come before some point.
using NodeCounts = std::map<const Stream*, size_t>;

struct Stream {
  CUcontext context;
  bool blocking; // it synchronises with the legacy default stream
  uint64_t done = 0;
  std::deque<Operation> pending;
  std::shared_ptr<Capture> capture; // null unless it is capturing
  NodeCounts follows; // what its next node depends on
};

struct Failure {
  CUresult code;
  int64_t after, times;
};

struct Counts {
  uint64_t launches, host_bytes, device_bytes, peer_bytes, allocations, syncs, flushes, live;
};

// Calls is gputest.Calls. Some calls do not take the mutex.
struct Calls {
  std::atomic<uint64_t> all, polls, waits, copies, imports, unmaps;
};

// State is never destroyed, since other threads may call the driver while the process exits.
struct State {
  std::mutex mutex;
  std::condition_variable_any gates;
  bool initialised = false;
  std::vector<int> visible; // physical GPUs by ordinal
  std::map<CUstream, std::shared_ptr<Stream>> streams;
  std::set<std::shared_ptr<Stream>> busy; // those that may have work, including the default streams
  std::map<std::string, Failure, std::less<>> failures;
  std::vector<std::shared_ptr<Capture>> captures;
  Counts counts = {};
  Calls calls = {};
};

inline State& state = *new State;

// Thread is what CUDA keeps for each host thread.
struct Thread {
  CUcontext stack[64];
  int depth;
  CUstreamCaptureMode mode;
};

inline thread_local Thread thread;

inline void count_call(std::atomic<uint64_t>& kind = state.calls.all) { kind++; }

inline CUcontext current() { return thread.depth ? thread.stack[thread.depth - 1] : nullptr; }

// setting returns the variable SERRY_TEST_CUDA_<name>. It is read at each use.
int64_t setting(const char* name, int64_t otherwise);

// ordinal_of returns -1 for a physical GPU that CUDA_VISIBLE_DEVICES hides.
int ordinal_of(int gpu);
inline bool valid_device(CUdevice d) { return d >= 0 && d < static_cast<int>(state.visible.size()); }
inline bool peers(int gpu, int other) { return gpu == other || setting("PEER", 1); }

// What a call needs. check_unsafe_call applies to the last kind.
enum Needs { kNothing, kInit, kContext, kContextUnsafe };
CUresult admit(const char* call, Needs needs);

#define ENTER(needs)                 \
  std::lock_guard lock(state.mutex); \
  if (CUresult refused = admit(__func__, needs)) return refused

// synchronise runs all work of a context, and counts as a device-wide synchronisation.
CUresult synchronise(CUcontext context);

// synchronise_locked is synchronise for a call that loads code or frees memory. A real driver holds the context's lock during that wait,
// so the calls of all other threads in the context wait too.
CUresult synchronise_locked(CUcontext context);

// start_gpu_thread makes a thread of the driver run all work from now on.
void start_gpu_thread();

// find_stream returns null for a stream that does not exist, and for one of another context.
std::shared_ptr<Stream> find_stream(CUstream handle);
CUresult enqueue(CUstream handle, Operation operation);

// invalidate ruins a capture, and returns the error of the call that did so.
CUresult invalidate(Capture& capture, CUresult error);

// check_unsafe_call refuses a call that may synchronise, such as an allocation, if the capture modes forbid it on this thread.
CUresult check_unsafe_call();

// add_node is enqueue for a stream that is capturing.
CUresult add_node(Stream& s, Operation operation);

// join_capture is cuStreamWaitEvent if the stream is capturing, or the event was recorded in a capture.
CUresult join_capture(const std::shared_ptr<Stream>& s, const CUevent_st& event);

void* pinned_address(uint64_t address, size_t size);
// mapped_address is like pinned_address, but only for memory that kernels can access.
void* mapped_address(uint64_t address, size_t size);

// revoke_dead_exports takes away the legacy IPC mappings whose exporter has died or freed them.
void revoke_dead_exports();

} // namespace sim

struct CUctx_st {
  int gpu;
  CUresult sticky = CUDA_SUCCESS;
  std::shared_ptr<sim::Stream> legacy;
  bool locked = false; // a thread is in synchronise_locked
};

struct CUevent_st {
  CUcontext context;
  sim::Mark mark;
  bool asked = false; // the first query after a record finds pending work not ready
  std::shared_ptr<sim::Capture> capture; // the one in which it was recorded, or null
  sim::NodeCounts follows;
};

struct CUgraph_st {
  std::vector<sim::Operation> nodes;
};
