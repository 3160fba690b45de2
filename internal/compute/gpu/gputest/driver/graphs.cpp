// Stream capture and graphs. A graph is the list of the operations that were captured, and a launch queues them in that order.
//
// The rules are those of "CUDA Graphs" in the CUDA Programming Guide. A call that a capture forbids fails, and invalidates the capture.
#include "state.h"

struct CUgraphExec_st {
  std::vector<sim::Operation> nodes;
};

namespace sim {

CUresult invalidate(Capture& capture, CUresult error) {
  capture.invalid = true;
  return error;
}

CUresult check_unsafe_call() {
  if (thread.mode == CU_STREAM_CAPTURE_MODE_RELAXED) return CUDA_SUCCESS;
  CUresult result = CUDA_SUCCESS;
  for (auto& capture : state.captures) {
    const bool own = capture->began_on == &thread;
    if (own ? capture->mode != CU_STREAM_CAPTURE_MODE_RELAXED
            : capture->mode == CU_STREAM_CAPTURE_MODE_GLOBAL && thread.mode == CU_STREAM_CAPTURE_MODE_GLOBAL)
      result = invalidate(*capture, CUDA_ERROR_STREAM_CAPTURE_UNSUPPORTED);
  }
  return result;
}

CUresult add_node(Stream& s, Operation operation) {
  if (s.capture->invalid) return CUDA_ERROR_STREAM_CAPTURE_INVALIDATED;
  if (!operation.run && !operation.gate) return CUDA_SUCCESS;
  s.capture->graph->nodes.push_back(std::move(operation));
  s.follows[&s]++;
  return CUDA_SUCCESS;
}

CUresult join_capture(const std::shared_ptr<Stream>& s, const CUevent_st& event) {
  if (!event.capture) return event.mark.stream ? invalidate(*s->capture, CUDA_ERROR_STREAM_CAPTURE_ISOLATION) : CUDA_SUCCESS;
  if (!event.capture->graph) return CUDA_ERROR_CAPTURED_EVENT;
  if (s == s->context->legacy) return invalidate(*event.capture, CUDA_ERROR_STREAM_CAPTURE_IMPLICIT);
  if (s->capture && s->capture != event.capture) return invalidate(*s->capture, CUDA_ERROR_STREAM_CAPTURE_MERGE);
  if (!s->capture) s->capture = event.capture, s->capture->streams.push_back(s);
  for (auto [other, nodes] : event.follows) s->follows[other] = std::max(s->follows[other], nodes);
  return CUDA_SUCCESS;
}

} // namespace sim

using namespace sim;

EXPORT CUresult cuStreamBeginCapture_v2(CUstream handle, CUstreamCaptureMode mode) {
  ENTER(kContext);
  auto s = find_stream(handle);
  if (!s) return CUDA_ERROR_INVALID_HANDLE;
  if (s == current()->legacy) return CUDA_ERROR_STREAM_CAPTURE_UNSUPPORTED;
  if (s->capture) return CUDA_ERROR_ILLEGAL_STATE;
  static uint64_t last_id;
  s->capture = state.captures.emplace_back(new Capture{++last_id, mode, &thread, std::make_unique<CUgraph_st>(), {s}});
  return CUDA_SUCCESS;
}

EXPORT CUresult cuStreamEndCapture(CUstream handle, CUgraph_st** graph) {
  ENTER(kContext);
  *graph = nullptr;
  auto s = find_stream(handle);
  if (!s || !s->capture) return CUDA_ERROR_ILLEGAL_STATE;
  const auto capture = s->capture;
  if (s != capture->streams.front()) return invalidate(*capture, CUDA_ERROR_STREAM_CAPTURE_UNMATCHED);
  CUresult result = capture->invalid ? CUDA_ERROR_STREAM_CAPTURE_INVALIDATED : CUDA_SUCCESS;
  if (capture->mode != CU_STREAM_CAPTURE_MODE_RELAXED && capture->began_on != &thread) result = CUDA_ERROR_STREAM_CAPTURE_WRONG_THREAD;
  for (auto& forked : capture->streams)
    if (!result && s->follows[forked.get()] < forked->follows[forked.get()]) result = CUDA_ERROR_STREAM_CAPTURE_UNJOINED;
  for (auto& member : std::exchange(capture->streams, {})) member->capture = nullptr, member->follows.clear();
  std::erase(state.captures, capture);
  if (!result) *graph = capture->graph.release();
  capture->graph = nullptr;
  return result;
}

// capture_status takes a stream of any context.
static CUresult capture_status(CUstream handle, CUstreamCaptureStatus* status, Capture** capture) {
  auto known = state.streams.find(handle);
  auto s = known != state.streams.end() ? known->second : find_stream(handle);
  if (!s) return CUDA_ERROR_INVALID_HANDLE;
  if (!state.captures.empty() && s == current()->legacy)
    for (auto& [_, other] : state.streams)
      if (other->blocking && other->capture && other->context == current()) return CUDA_ERROR_STREAM_CAPTURE_IMPLICIT;
  *capture = s->capture.get();
  *status = !*capture             ? CU_STREAM_CAPTURE_STATUS_NONE
            : (*capture)->invalid ? CU_STREAM_CAPTURE_STATUS_INVALIDATED
                                  : CU_STREAM_CAPTURE_STATUS_ACTIVE;
  return CUDA_SUCCESS;
}

CUresult cuStreamIsCapturing(CUstream handle, CUstreamCaptureStatus* status) {
  ENTER(kContext);
  Capture* capture;
  return capture_status(handle, status, &capture);
}

// Dependencies are not reported.
EXPORT CUresult cuStreamGetCaptureInfo_v3(CUstream handle, CUstreamCaptureStatus* status, uint64_t* id, CUgraph_st** graph, const void**,
                                          const void**, size_t* dependencies) {
  ENTER(kContext);
  Capture* capture = nullptr;
  const CUresult result = capture_status(handle, status, &capture);
  if (capture && id) *id = capture->id;
  if (capture && graph) *graph = capture->graph.get();
  if (dependencies) *dependencies = 0;
  return result;
}

// It only counts the nodes.
EXPORT CUresult cuGraphGetNodes(CUgraph_st* graph, void** nodes, size_t* count) {
  ENTER(kInit);
  *count = graph->nodes.size();
  return nodes ? CUDA_ERROR_NOT_SUPPORTED : CUDA_SUCCESS;
}

EXPORT CUresult cuGraphInstantiateWithFlags(CUgraphExec_st** exec, CUgraph_st* graph, unsigned long long) {
  ENTER(kContext);
  *exec = new CUgraphExec_st{graph->nodes};
  return CUDA_SUCCESS;
}

EXPORT CUresult cuGraphLaunch(CUgraphExec_st* exec, CUstream handle) {
  ENTER(kContext);
  if (auto s = find_stream(handle); s && s->capture) return invalidate(*s->capture, CUDA_ERROR_STREAM_CAPTURE_UNSUPPORTED);
  for (const Operation& node : exec->nodes)
    if (CUresult r = enqueue(handle, node)) return r;
  return CUDA_SUCCESS;
}

EXPORT CUresult cuGraphDestroy(CUgraph_st* graph) {
  ENTER(kInit);
  delete graph;
  return CUDA_SUCCESS;
}

EXPORT CUresult cuGraphExecDestroy(CUgraphExec_st* exec) {
  ENTER(kInit);
  delete exec;
  return CUDA_SUCCESS;
}
