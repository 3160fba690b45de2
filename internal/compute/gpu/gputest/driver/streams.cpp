// Streams and events. Work runs as late as CUDA allows: only when the host asks for something that depends on it. So work that
// lacks a wait always runs before its producer.
#include "state.h"

struct CUevent_st {
  CUcontext context;
  sim::Mark mark;
  bool asked = false; // the first query after a record finds pending work not ready
  bool captured = false;
};

namespace sim {

constexpr size_t kQueueDepth = 4096;
static auto& events = *new std::map<CUevent, std::unique_ptr<CUevent_st>>;
static auto& destroyed = *new std::vector<std::shared_ptr<Stream>>; // they still have work

static Mark tail(const std::shared_ptr<Stream>& s) { return {s, s->done + s->pending.size()}; }

// reach runs the work up to a mark, and nothing else. It returns false at a closed gate, and at work that is not due.
static bool reach(const Mark& mark) {
  for (Stream* s = mark.stream.get(); s && s->done < mark.count; s->done++) {
    Operation& next = s->pending.front();
    if ((next.gate && !*next.gate) || next.due > std::chrono::steady_clock::now()) return false;
    for (const Mark& earlier : next.after)
      if (!reach(earlier)) return false;
    if (next.run && !s->context->sticky) {
      revoke_dead_exports();
      s->context->sticky = next.run();
    }
    s->pending.pop_front();
  }
  return true;
}

static void await(Mark mark) {
  while (!reach(mark)) state.gates.wait_for(state.mutex, std::chrono::microseconds(100));
}

CUresult synchronise(CUcontext context) {
  state.counts.syncs++, state.calls.waits++;
  std::vector<Mark> marks = {tail(context->legacy)};
  for (auto& s : destroyed) marks.push_back(tail(s));
  for (auto& [_, s] : state.streams) marks.push_back(tail(s));
  for (auto m = marks.rbegin(); m != marks.rend(); m++)
    if (m->stream->context == context) await(*m);
  return context->sticky;
}

std::shared_ptr<Stream> find_stream(CUstream handle) {
  if (reinterpret_cast<uintptr_t>(handle) <= 1) return current()->legacy;
  auto s = state.streams.find(handle);
  return s != state.streams.end() && s->second->context == current() ? s->second : nullptr;
}

CUresult enqueue(CUstream handle, Operation operation) {
  auto s = find_stream(handle);
  if (!s) return CUDA_ERROR_INVALID_HANDLE;
  if (s->capture) { // serry must leave a captured stream alone
    s->capture_broken = true;
    return CUDA_SUCCESS;
  }
  if (s->blocking) operation.after.push_back(tail(s->context->legacy));
  if (s == s->context->legacy)
    for (auto& [_, other] : state.streams) {
      if (!other->blocking || other->context != s->context) continue;
      if (other->capture) return other->capture_broken = true, CUDA_ERROR_STREAM_CAPTURE_IMPLICIT;
      operation.after.push_back(tail(other));
    }
  s->pending.push_back(std::move(operation));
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
  state.streams.erase(s);
  return CUDA_SUCCESS;
}

EXPORT CUresult cuStreamSynchronize(CUstream handle) {
  ENTER(kContextUnsafe);
  if (CUresult r = enqueue(handle, {})) return r;
  state.calls.waits++;
  await(tail(find_stream(handle)));
  return current()->sticky;
}

EXPORT CUresult cuStreamBeginCapture_v2(CUstream handle, CUstreamCaptureMode) {
  ENTER(kContext);
  auto s = find_stream(handle);
  if (!s || s == current()->legacy || s->capture) return CUDA_ERROR_ILLEGAL_STATE;
  s->capture = CU_STREAM_CAPTURE_STATUS_ACTIVE, s->capture_broken = false;
  state.captures++;
  return CUDA_SUCCESS;
}

// cuStreamEndCapture fails if anything was captured: no graphs are simulated.
EXPORT CUresult cuStreamEndCapture(CUstream handle, void** graph) {
  ENTER(kContext);
  auto s = find_stream(handle);
  if (!s || !s->capture) return CUDA_ERROR_ILLEGAL_STATE;
  s->capture = CU_STREAM_CAPTURE_STATUS_NONE;
  state.captures--;
  *graph = nullptr;
  return s->capture_broken ? CUDA_ERROR_STREAM_CAPTURE_INVALIDATED : CUDA_SUCCESS;
}

CUresult cuStreamIsCapturing(CUstream handle, CUstreamCaptureStatus* status) {
  ENTER(kContext);
  auto known = state.streams.find(handle);
  auto s = known != state.streams.end() ? known->second : find_stream(handle);
  if (!s) return CUDA_ERROR_INVALID_HANDLE;
  if (state.captures && s == current()->legacy)
    for (auto& [_, other] : state.streams)
      if (other->blocking && other->capture && other->context == current()) return CUDA_ERROR_STREAM_CAPTURE_IMPLICIT;
  *status = s->capture;
  return CUDA_SUCCESS;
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
  *event = {current(), tail(s), false, s->capture != CU_STREAM_CAPTURE_STATUS_NONE};
  return CUDA_SUCCESS;
}

CUresult cuStreamWaitEvent(CUstream handle, CUevent event, unsigned flags) {
  ENTER(kContext);
  if (flags) return CUDA_ERROR_INVALID_VALUE;
  if (!events.contains(event)) return CUDA_ERROR_INVALID_HANDLE;
  if (event->captured) return CUDA_ERROR_CAPTURED_EVENT;
  return enqueue(handle, {{event->mark}});
}

CUresult cuEventQuery(CUevent event) {
  ENTER(kContextUnsafe);
  count_call(state.calls.polls);
  if (!events.contains(event)) return CUDA_ERROR_INVALID_HANDLE;
  if (event->captured) return CUDA_ERROR_CAPTURED_EVENT;
  const Mark& m = event->mark;
  if (m.stream && m.stream->done < m.count && !std::exchange(event->asked, true)) return state.calls.waits++, CUDA_ERROR_NOT_READY;
  return reach(m) ? event->context->sticky : CUDA_ERROR_NOT_READY;
}
