// Streams and events. Work runs as late as CUDA allows: only when the host asks for something that depends on it. So work that
// lacks a wait always runs before its producer.
//
// Kernels that wait for other processes could not work like that. Once one is loaded, a thread runs all work as soon as it can.
#include <pthread.h>
#include <signal.h>

#include <thread>

#include "state.h"

namespace sim {

constexpr size_t kQueueDepth = 4096;
static auto& events = *new std::map<CUevent, std::unique_ptr<CUevent_st>>;
static auto& destroyed = *new std::vector<std::shared_ptr<Stream>>; // they still have work

static bool threaded;
static auto& new_work = *new std::condition_variable_any;

static Mark tail(const std::shared_ptr<Stream>& s) { return {s, s->done + s->pending.size()}; }

static bool reach(const Mark& mark);

// advance runs a stream's next operation. It returns false at a closed gate, at work that is not due, and in a kernel that waits.
static bool advance(Stream& s) {
  Operation& next = s.pending.front();
  if ((next.gate && !*next.gate) || next.due > std::chrono::steady_clock::now()) return false;
  for (const Mark& earlier : next.after)
    if (!reach(earlier)) return false;
  if (next.run && !s.context->sticky) {
    revoke_dead_exports();
    const CUresult result = next.run();
    if (result == CUDA_ERROR_NOT_READY) return false;
    s.context->sticky = result;
  }
  s.pending.pop_front(), s.done++;
  return true;
}

// reach reports whether the work up to a mark has run. Without the GPU's thread it runs that work, and nothing else.
static bool reach(const Mark& mark) {
  while (mark.stream && mark.stream->done < mark.count)
    if (threaded || !advance(*mark.stream)) return false;
  return true;
}

static void await(Mark mark) {
  while (!reach(mark)) state.gates.wait_for(state.mutex, std::chrono::microseconds(threaded ? 20000 : 100));
}

// run_streams is the GPU's thread. It gives each stream a turn, and sleeps ever longer while none moves.
static void run_streams() {
  sigset_t all;
  sigfillset(&all), pthread_sigmask(SIG_BLOCK, &all, nullptr);
  for (int pause = 0;;) {
    std::unique_lock lock(state.mutex);
    bool moved = false;
    for (auto& s : state.busy) moved |= !s->pending.empty() && advance(*s);
    if (std::erase_if(state.busy, [](auto& s) { return s->pending.empty(); })) state.gates.notify_all();
    pause = moved ? 0 : std::min(2 * pause + 50, 3000);
    if (state.busy.empty()) new_work.wait(lock);
    else if (pause) new_work.wait_for(lock, std::chrono::microseconds(pause));
  }
}

void start_gpu_thread() {
  if (!std::exchange(threaded, true)) std::thread(run_streams).detach();
}

CUresult synchronise(CUcontext context) {
  for (auto& capture : state.captures)
    if (capture->streams.front()->context == context) return invalidate(*capture, CUDA_ERROR_STREAM_CAPTURE_UNSUPPORTED);
  state.counts.syncs++, state.calls.waits++;
  std::vector<Mark> marks = {tail(context->legacy)};
  for (auto& s : destroyed) marks.push_back(tail(s));
  for (auto& [_, s] : state.streams) marks.push_back(tail(s));
  for (auto m = marks.rbegin(); m != marks.rend(); m++)
    if (m->stream->context == context) await(*m);
  return context->sticky;
}

CUresult synchronise_locked(CUcontext context) {
  context->locked = true;
  const CUresult result = synchronise(context);
  context->locked = false;
  state.gates.notify_all();
  return result;
}

std::shared_ptr<Stream> find_stream(CUstream handle) {
  if (reinterpret_cast<uintptr_t>(handle) <= 1) return current()->legacy;
  auto s = state.streams.find(handle);
  return s != state.streams.end() && s->second->context == current() ? s->second : nullptr;
}

CUresult enqueue(CUstream handle, Operation operation) {
  auto s = find_stream(handle);
  if (!s) return CUDA_ERROR_INVALID_HANDLE;
  if (s->capture) return add_node(*s, std::move(operation));
  if (s->blocking) operation.after.push_back(tail(s->context->legacy));
  if (s == s->context->legacy)
    for (auto& [_, other] : state.streams) {
      if (!other->blocking || other->context != s->context) continue;
      if (other->capture) return invalidate(*other->capture, CUDA_ERROR_STREAM_CAPTURE_IMPLICIT);
      operation.after.push_back(tail(other));
    }
  s->pending.push_back(std::move(operation));
  if (state.busy.insert(s).second && threaded) new_work.notify_one();
  if (s->pending.size() > kQueueDepth) reach({s, s->done + 1});
  return CUDA_SUCCESS;
}

} // namespace sim

using namespace sim;

CUresult cuStreamCreateWithPriority(CUstream* handle, unsigned flags, int) {
  ENTER(kContext);
  static uintptr_t last = 0x1000;
  *handle = reinterpret_cast<CUstream>(last += 16);
  state.streams[*handle] = std::make_shared<Stream>(Stream{current(), !(flags & CU_STREAM_NON_BLOCKING)});
  return CUDA_SUCCESS;
}

CUresult cuStreamDestroy_v2(CUstream handle) {
  ENTER(kContext);
  auto s = state.streams.find(handle);
  if (s == state.streams.end()) return CUDA_ERROR_INVALID_HANDLE;
  destroyed.push_back(s->second);
  std::erase_if(destroyed, [](auto& d) { return d->pending.empty(); });
  std::erase_if(state.busy, [](auto& d) { return d->pending.empty(); });
  state.streams.erase(s);
  return CUDA_SUCCESS;
}

EXPORT CUresult cuStreamSynchronize(CUstream handle) {
  ENTER(kContextUnsafe);
  if (CUresult r = enqueue(handle, {})) return r;
  const auto s = find_stream(handle);
  if (s->capture) return invalidate(*s->capture, CUDA_ERROR_STREAM_CAPTURE_UNSUPPORTED);
  state.calls.waits++;
  await(tail(s));
  return current()->sticky;
}

EXPORT CUresult cuStreamQuery(CUstream handle) {
  ENTER(kContextUnsafe);
  count_call(state.calls.polls);
  const auto s = find_stream(handle);
  if (!s) return CUDA_ERROR_INVALID_HANDLE;
  if (s->capture) return invalidate(*s->capture, CUDA_ERROR_STREAM_CAPTURE_UNSUPPORTED);
  return reach(tail(s)) ? current()->sticky : CUDA_ERROR_NOT_READY;
}

CUresult cuEventCreate(CUevent* event, unsigned) {
  ENTER(kContext);
  *event = new CUevent_st{current()};
  events[*event].reset(*event);
  return CUDA_SUCCESS;
}

CUresult cuEventDestroy_v2(CUevent event) {
  ENTER(kContext);
  return events.erase(event) ? CUDA_SUCCESS : CUDA_ERROR_INVALID_HANDLE;
}

CUresult cuEventRecord(CUevent event, CUstream handle) {
  ENTER(kContext);
  if (!events.contains(event) || event->context != current()) return CUDA_ERROR_INVALID_HANDLE;
  if (CUresult r = enqueue(handle, {})) return r;
  auto s = find_stream(handle);
  *event = {current(), tail(s), false, s->capture, s->follows};
  return CUDA_SUCCESS;
}

CUresult cuStreamWaitEvent(CUstream handle, CUevent event, unsigned flags) {
  ENTER(kContext);
  if (flags) return CUDA_ERROR_INVALID_VALUE;
  if (!events.contains(event)) return CUDA_ERROR_INVALID_HANDLE;
  if (auto s = find_stream(handle); s && (s->capture || event->capture)) return join_capture(s, *event);
  return enqueue(handle, {{event->mark}});
}

CUresult cuEventQuery(CUevent event) {
  ENTER(kContextUnsafe);
  count_call(state.calls.polls);
  if (!events.contains(event)) return CUDA_ERROR_INVALID_HANDLE;
  if (event->capture) return invalidate(*event->capture, CUDA_ERROR_CAPTURED_EVENT);
  const Mark& m = event->mark;
  if (m.stream && m.stream->done < m.count && !std::exchange(event->asked, true)) return state.calls.waits++, CUDA_ERROR_NOT_READY;
  return reach(m) ? event->context->sticky : CUDA_ERROR_NOT_READY;
}
