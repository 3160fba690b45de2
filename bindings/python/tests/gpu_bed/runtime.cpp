// A stand-in for the CUDA runtime, over the simulated driver. NVIDIA's runtime cannot start there, because it needs private interfaces.
//
// It has the functions that torch's allocator, streams, events and graphs call. It is preloaded, so they take the place of NVIDIA's.
// Any other function is still NVIDIA's, and fails because it finds no usable driver.
#include <cuda.h>
#include <cuda_runtime_api.h>
#include <dlfcn.h>

#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <vector>

#include "launch.hpp"

namespace {

thread_local int current_device = 0;

// The codes that the simulated driver returns have the same numbers in both interfaces.
cudaError_t translated(CUresult result) { return static_cast<cudaError_t>(result); }

// enter makes the primary context of the current device current, as the first call of the runtime on a thread does.
CUresult enter() {
  thread_local int entered = -1;
  if (entered == current_device) return CUDA_SUCCESS;
  CUcontext context, previous;
  if (CUresult r = cuInit(0)) return r;
  if (CUresult r = cuDevicePrimaryCtxRetain(&context, current_device)) return r;
  if (entered >= 0) cuCtxPopCurrent(&previous);
  entered = current_device;
  return cuCtxPushCurrent(context);
}

// IN_CONTEXT returns the result of a call of the driver that needs a context.
#define IN_CONTEXT(call)                          \
  if (CUresult r = enter()) return translated(r); \
  return translated(call)

CUdeviceptr address(const void* p) { return reinterpret_cast<CUdeviceptr>(p); }

// memory_type returns 0 for pageable host memory.
unsigned memory_type(const void* p) {
  unsigned type = 0;
  CUpointer_attribute which = CU_POINTER_ATTRIBUTE_MEMORY_TYPE;
  void* value = &type;
  cuPointerGetAttributes(1, &which, &value, address(p));
  return type;
}

// copy treats pageable memory as the runtime's manual says: a source may be reused at once, and a destination is valid at once.
CUresult copy(void* to, const void* from, size_t size, cudaMemcpyKind kind, CUstream stream) {
  if (size == 0) return CUDA_SUCCESS;
  if (kind == cudaMemcpyHostToDevice && !memory_type(from)) {
    const auto* first = static_cast<const char*>(from);
    return bed::launch(stream, [to = bed::on_host(to, size), staged = std::vector<char>(first, first + size)] {
      std::memcpy(to, staged.data(), staged.size());
    });
  }
  if (CUresult r = cuMemcpyAsync(address(to), address(from), size, stream)) return r;
  return kind == cudaMemcpyDeviceToHost && !memory_type(to) ? cuStreamSynchronize(stream) : CUDA_SUCCESS;
}

CUresult wait_for(CUevent event) {
  CUresult result;
  do result = cuEventQuery(event);
  while (result == CUDA_ERROR_NOT_READY);
  return result;
}

constexpr size_t kMemory = 32ull << 30;

} // namespace

// ---- Devices and errors ----

cudaError_t cudaGetDeviceCount(int* count) {
  if (CUresult r = cuInit(0)) return translated(r);
  return translated(cuDeviceGetCount(count));
}

cudaError_t cudaGetDevice(int* device) {
  *device = current_device;
  return cudaSuccess;
}

cudaError_t cudaSetDevice(int device) {
  current_device = device;
  return translated(enter());
}

cudaError_t cudaDriverGetVersion(int* version) {
  *version = CUDART_VERSION;
  return cudaSuccess;
}

cudaError_t cudaGetDeviceProperties(cudaDeviceProp* p, int device) {
  *p = {};
  p->major = 9, p->multiProcessorCount = 2, p->warpSize = 32, p->maxThreadsPerBlock = 1024, p->totalGlobalMem = kMemory;
  return translated(cuDeviceGetName(p->name, sizeof p->name, device));
}

// An attribute that the simulated driver does not know is 0.
cudaError_t cudaDeviceGetAttribute(int* value, cudaDeviceAttr which, int device) {
  if (cuDeviceGetAttribute(value, static_cast<CUdevice_attribute>(which), device)) *value = 0;
  return cudaSuccess;
}

cudaError_t cudaDeviceSynchronize() { IN_CONTEXT(cuCtxSynchronize()); }

// Each call returns its own error, and none is kept.
cudaError_t cudaGetLastError() { return cudaSuccess; }
cudaError_t cudaPeekAtLastError() { return cudaSuccess; }

cudaError_t cudaGetDriverEntryPointByVersion(const char* name, void** function, unsigned, unsigned long long,
                                             cudaDriverEntryPointQueryResult* found) {
  *function = dlsym(RTLD_DEFAULT, name);
  if (found) *found = *function ? cudaDriverEntryPointSuccess : cudaDriverEntryPointSymbolNotFound;
  return cudaSuccess;
}

// ---- Memory ----

cudaError_t cudaMemGetInfo(size_t* free, size_t* total) {
  *free = *total = kMemory;
  return cudaSuccess;
}

cudaError_t cudaMalloc(void** p, size_t size) { IN_CONTEXT(cuMemAlloc(reinterpret_cast<CUdeviceptr*>(p), size)); }
cudaError_t cudaFree(void* p) { IN_CONTEXT(p ? cuMemFree(address(p)) : CUDA_SUCCESS); }
cudaError_t cudaHostAlloc(void** p, size_t size, unsigned flags) { IN_CONTEXT(cuMemHostAlloc(p, size, flags)); }
cudaError_t cudaFreeHost(void* p) { IN_CONTEXT(cuMemFreeHost(p)); }

cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* attributes, const void* p) {
  CUpointer_attribute which[] = {CU_POINTER_ATTRIBUTE_MEMORY_TYPE, CU_POINTER_ATTRIBUTE_DEVICE_ORDINAL};
  void* values[] = {&attributes->type, &attributes->device};
  IN_CONTEXT(cuPointerGetAttributes(2, which, values, address(p)));
}

cudaError_t cudaMemcpyAsync(void* to, const void* from, size_t size, cudaMemcpyKind kind, cudaStream_t stream) {
  IN_CONTEXT(copy(to, from, size, kind, stream));
}

cudaError_t cudaMemsetAsync(void* p, int value, size_t size, cudaStream_t stream) {
  IN_CONTEXT(cuMemsetD8Async(address(p), value, size, stream));
}

// ---- Streams and events ----

cudaError_t cudaDeviceGetStreamPriorityRange(int* least, int* greatest) { IN_CONTEXT(cuCtxGetStreamPriorityRange(least, greatest)); }

cudaError_t cudaStreamCreateWithPriority(cudaStream_t* stream, unsigned flags, int priority) {
  IN_CONTEXT(cuStreamCreateWithPriority(stream, flags, priority));
}

cudaError_t cudaStreamSynchronize(cudaStream_t stream) { IN_CONTEXT(cuStreamSynchronize(stream)); }
cudaError_t cudaStreamQuery(cudaStream_t stream) { IN_CONTEXT(cuStreamQuery(stream)); }
cudaError_t cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t event, unsigned flags) {
  IN_CONTEXT(cuStreamWaitEvent(stream, event, flags));
}
cudaError_t cudaEventCreateWithFlags(cudaEvent_t* event, unsigned flags) { IN_CONTEXT(cuEventCreate(event, flags)); }
cudaError_t cudaEventDestroy(cudaEvent_t event) { IN_CONTEXT(cuEventDestroy(event)); }
cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t stream) { IN_CONTEXT(cuEventRecord(event, stream)); }
cudaError_t cudaEventQuery(cudaEvent_t event) { IN_CONTEXT(cuEventQuery(event)); }
cudaError_t cudaEventSynchronize(cudaEvent_t event) { IN_CONTEXT(wait_for(event)); }

// DDP's logger calls this. Simulated events have no clock, but as on a GPU, both must have completed.
cudaError_t cudaEventElapsedTime(float* ms, cudaEvent_t start, cudaEvent_t end) {
  *ms = 1;
  cudaError_t error = cudaEventQuery(start);
  return error != cudaSuccess ? error : cudaEventQuery(end);
}

cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned flags) {
  return flags ? cudaErrorNotSupported : cudaEventRecord(event, stream);
}

cudaError_t cudaLaunchKernel(const void*, dim3, dim3, void**, size_t, cudaStream_t) {
  std::fputs("stand-in runtime: torch has launched a kernel of its own, which operators.cpp should have replaced\n", stderr);
  std::abort();
}

// ---- Graphs ----

cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode* mode) {
  return translated(cuThreadExchangeStreamCaptureMode(reinterpret_cast<CUstreamCaptureMode*>(mode)));
}

cudaError_t cudaStreamBeginCapture(cudaStream_t stream, cudaStreamCaptureMode mode) {
  IN_CONTEXT(cuStreamBeginCapture(stream, static_cast<CUstreamCaptureMode>(mode)));
}

cudaError_t cudaStreamIsCapturing(cudaStream_t stream, cudaStreamCaptureStatus* status) {
  IN_CONTEXT(cuStreamIsCapturing(stream, reinterpret_cast<CUstreamCaptureStatus*>(status)));
}

cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, cudaStreamCaptureStatus* status, unsigned long long* id, cudaGraph_t* graph,
                                     const cudaGraphNode_t**, const cudaGraphEdgeData**, size_t* dependencies) {
  IN_CONTEXT(cuStreamGetCaptureInfo(stream, reinterpret_cast<CUstreamCaptureStatus*>(status), reinterpret_cast<cuuint64_t*>(id), graph,
                                    nullptr, nullptr, dependencies));
}

cudaError_t cudaStreamEndCapture(cudaStream_t stream, cudaGraph_t* graph) { IN_CONTEXT(cuStreamEndCapture(stream, graph)); }
cudaError_t cudaGraphGetNodes(cudaGraph_t graph, cudaGraphNode_t* nodes, size_t* count) {
  IN_CONTEXT(cuGraphGetNodes(graph, nodes, count));
}
cudaError_t cudaGraphLaunch(cudaGraphExec_t exec, cudaStream_t stream) { IN_CONTEXT(cuGraphLaunch(exec, stream)); }
cudaError_t cudaGraphDestroy(cudaGraph_t graph) { IN_CONTEXT(cuGraphDestroy(graph)); }
cudaError_t cudaGraphExecDestroy(cudaGraphExec_t exec) { IN_CONTEXT(cuGraphExecDestroy(exec)); }

cudaError_t cudaGraphInstantiateWithFlags(cudaGraphExec_t* exec, cudaGraph_t graph, unsigned long long flags) {
  IN_CONTEXT(cuGraphInstantiateWithFlags(exec, graph, flags));
}

cudaError_t cudaGraphInstantiate(cudaGraphExec_t* exec, cudaGraph_t graph, unsigned long long flags) {
  return cudaGraphInstantiateWithFlags(exec, graph, flags);
}
