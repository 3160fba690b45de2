// Initialisation, devices and contexts.
#include <signal.h>
#include <sys/mman.h>

#include "memory.h"

namespace sim {

constexpr int kMaxGPUs = 32;
static CUcontext primaries[kMaxGPUs];

int64_t setting(const char* name, int64_t otherwise) {
  const char* text = getenv((std::string("SERRY_TEST_CUDA_") + name).c_str());
  return text && *text ? atoll(text) : otherwise;
}

int ordinal_of(int gpu) {
  for (size_t i = 0; i < state.visible.size(); i++)
    if (state.visible[i] == gpu) return i;
  return -1;
}

CUresult admit(const char* call, Needs needs) {
  count_call();
  if (auto f = state.failures.find(call); f != state.failures.end() && f->second.after-- <= 0) {
    CUresult code = f->second.code;
    if (static_cast<int>(code) == SIGKILL) raise(SIGKILL);
    if (--f->second.times == 0) state.failures.erase(f);
    return code;
  }
  if (needs >= kInit && !state.initialised) return CUDA_ERROR_NOT_INITIALIZED;
  if (needs < kContext) return CUDA_SUCCESS;
  if (!current()) return CUDA_ERROR_INVALID_CONTEXT;
  state.gates.wait(state.mutex, [] { return !current()->locked; });
  if (needs == kContextUnsafe)
    if (CUresult refused = check_unsafe_call()) return refused;
  return current()->sticky;
}

static CUcontext new_context(CUdevice device) {
  auto* c = new CUctx_st{state.visible[device]};
  c->legacy = std::make_shared<Stream>(Stream{c, false});
  return c;
}

// visible_gpus reads CUDA_VISIBLE_DEVICES, which ends at its first invalid entry.
static std::vector<int> visible_gpus() {
  int count = std::min<int>(setting("GPUS", 8), kMaxGPUs);
  std::vector<int> gpus;
  const char* list = getenv("CUDA_VISIBLE_DEVICES");
  for (int i = 0; !list && i < count; i++) gpus.push_back(i);
  for (char* end; list && *list; list = end + (*end == ',')) {
    long gpu = strtol(list, &end, 10);
    if (end == list || gpu < 0 || gpu >= count) break;
    gpus.push_back(gpu);
  }
  return gpus;
}

} // namespace sim

using namespace sim;

CUresult cuInit(unsigned flags) {
  ENTER(kNothing);
  if (flags) return CUDA_ERROR_INVALID_VALUE;
  if (state.initialised) return CUDA_SUCCESS;
  state.visible = visible_gpus();
  if (state.visible.empty()) return CUDA_ERROR_NO_DEVICE;
  void* p = mmap(nullptr, 2 * kArena + kPage, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  if (p == MAP_FAILED) return CUDA_ERROR_OUT_OF_MEMORY;
  arena = (reinterpret_cast<uint64_t>(p) + kPage - 1) / kPage * kPage;
  state.initialised = true;
  return CUDA_SUCCESS;
}

CUresult cuDriverGetVersion(int* version) {
  *version = setting("VERSION", 12000);
  return CUDA_SUCCESS;
}

CUresult cuGetErrorName(CUresult code, const char** name) {
#define NAME(e) \
  case CUDA_ERROR_##e: *name = "CUDA_ERROR_" #e; return CUDA_SUCCESS
  switch (code) {
    NAME(INVALID_VALUE);
    NAME(OUT_OF_MEMORY);
    NAME(NOT_INITIALIZED);
    NAME(NO_DEVICE);
    NAME(INVALID_DEVICE);
    NAME(INVALID_CONTEXT);
    NAME(PEER_ACCESS_UNSUPPORTED);
    NAME(INVALID_PTX);
    NAME(INVALID_HANDLE);
    NAME(NOT_FOUND);
    NAME(ILLEGAL_ADDRESS);
    NAME(ASSERT);
    NAME(MISALIGNED_ADDRESS);
    NAME(LAUNCH_FAILED);
    NAME(NOT_SUPPORTED);
    default: *name = nullptr; return CUDA_ERROR_INVALID_VALUE;
  }
}

CUresult cuDeviceGetCount(int* count) {
  ENTER(kInit);
  *count = state.visible.size();
  return CUDA_SUCCESS;
}

#define ENTER_DEVICE(device) \
  ENTER(kInit);              \
  if (!valid_device(device)) return CUDA_ERROR_INVALID_DEVICE

CUresult cuDeviceGet(CUdevice* device, int ordinal) {
  ENTER_DEVICE(ordinal);
  *device = ordinal;
  return CUDA_SUCCESS;
}

CUresult cuDeviceGetName(char* name, int size, CUdevice device) {
  ENTER_DEVICE(device);
  snprintf(name, size, "simulated GPU");
  return CUDA_SUCCESS;
}

CUresult cuDeviceGetUuid_v2(CUuuid* uuid, CUdevice device) {
  ENTER_DEVICE(device);
  memcpy(uuid->bytes, "serry test GPU ", 15);
  uuid->bytes[15] = state.visible[device];
  return CUDA_SUCCESS;
}

CUresult cuDeviceGetPCIBusId(char* id, int size, CUdevice device) {
  ENTER_DEVICE(device);
  snprintf(id, size, "0000:%02X:00.0", 0xA0 + state.visible[device]);
  return CUDA_SUCCESS;
}

CUresult cuDeviceGetAttribute(int* value, CUdevice_attribute which, CUdevice device) {
  ENTER_DEVICE(device);
  switch (which) {
    case CU_DEVICE_ATTRIBUTE_MULTIPROCESSOR_COUNT: *value = 6; break;
    case CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR: *value = setting("CAPABILITY", 90) / 10; break;
    case CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MINOR: *value = setting("CAPABILITY", 90) % 10; break;
    case CU_DEVICE_ATTRIBUTE_VIRTUAL_MEMORY_MANAGEMENT_SUPPORTED:
    case CU_DEVICE_ATTRIBUTE_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR_SUPPORTED: *value = setting("VMM", 1); break;
    case CU_DEVICE_ATTRIBUTE_GPU_DIRECT_RDMA_WITH_CUDA_VMM_SUPPORTED:
    case CU_DEVICE_ATTRIBUTE_GPU_DIRECT_RDMA_SUPPORTED: *value = setting("RDMA", 1); break;
    case CU_DEVICE_ATTRIBUTE_GPU_DIRECT_RDMA_FLUSH_WRITES_OPTIONS: *value = setting("FLUSH", 1); break;
    case CU_DEVICE_ATTRIBUTE_GPU_DIRECT_RDMA_WRITES_ORDERING: *value = setting("ORDERING", 0); break;
    case CU_DEVICE_ATTRIBUTE_CAN_USE_HOST_POINTER_FOR_REGISTERED_MEM: *value = setting("HOST_POINTERS", 1); break;
    case CU_DEVICE_ATTRIBUTE_DMA_BUF_SUPPORTED: *value = setting("DMABUF", 1); break;
    default: return CUDA_ERROR_INVALID_VALUE;
  }
  return CUDA_SUCCESS;
}

CUresult cuDeviceCanAccessPeer(int* can, CUdevice device, CUdevice peer) {
  ENTER_DEVICE(device);
  if (!valid_device(peer)) return CUDA_ERROR_INVALID_DEVICE;
  *can = device != peer && peers(state.visible[device], state.visible[peer]);
  return CUDA_SUCCESS;
}

CUresult cuDeviceGetP2PAttribute(int* value, CUdevice_P2PAttribute which, CUdevice device, CUdevice peer) {
  ENTER_DEVICE(device);
  if (!valid_device(peer) || device == peer) return CUDA_ERROR_INVALID_DEVICE;
  if (which != CU_DEVICE_P2P_ATTRIBUTE_NATIVE_ATOMIC_SUPPORTED) return CUDA_ERROR_INVALID_VALUE;
  *value = setting("PEER", 1) && setting("ATOMICS", 1);
  return CUDA_SUCCESS;
}

CUresult cuDevicePrimaryCtxRetain(CUcontext* context, CUdevice device) {
  ENTER_DEVICE(device);
  if (!primaries[device]) primaries[device] = new_context(device);
  *context = primaries[device];
  return CUDA_SUCCESS;
}

CUresult cuDevicePrimaryCtxGetState(CUdevice device, unsigned* flags, int* active) {
  ENTER_DEVICE(device);
  *flags = 0, *active = primaries[device] != nullptr;
  return CUDA_SUCCESS;
}

EXPORT CUresult cuCtxCreate_v2(CUcontext* context, unsigned, CUdevice device) {
  ENTER_DEVICE(device);
  *context = thread.stack[thread.depth++] = new_context(device);
  return CUDA_SUCCESS;
}

CUresult cuCtxPushCurrent_v2(CUcontext context) {
  count_call();
  if (!context || thread.depth == std::ssize(thread.stack)) return CUDA_ERROR_INVALID_CONTEXT;
  thread.stack[thread.depth++] = context;
  return CUDA_SUCCESS;
}

CUresult cuCtxPopCurrent_v2(CUcontext* context) {
  count_call();
  if (!thread.depth) return CUDA_ERROR_INVALID_CONTEXT;
  if (context) *context = current();
  thread.depth--;
  return CUDA_SUCCESS;
}

CUresult cuCtxGetCurrent(CUcontext* context) {
  count_call();
  *context = current();
  return CUDA_SUCCESS;
}

CUresult cuCtxSynchronize() {
  ENTER(kContextUnsafe);
  return synchronise(current());
}

CUresult cuCtxGetStreamPriorityRange(int* least, int* greatest) {
  ENTER(kContext);
  if (least) *least = 0;
  if (greatest) *greatest = -5;
  return CUDA_SUCCESS;
}

CUresult cuThreadExchangeStreamCaptureMode(CUstreamCaptureMode* mode) {
  count_call();
  std::swap(*mode, thread.mode);
  return CUDA_SUCCESS;
}

// A flush for the owner alone is refused while the GPU has memory that other GPUs may map.
CUresult cuFlushGPUDirectRDMAWrites(CUflushGPUDirectRDMAWritesTarget, CUflushGPUDirectRDMAWritesScope scope) {
  ENTER(kContext);
  if (!setting("FLUSH", 1)) return CUDA_ERROR_NOT_SUPPORTED;
  for (auto& [_, m] : mappings) {
    const bool shared = m.physical->exportable && m.physical->gpu == current()->gpu;
    if (shared && scope != CU_FLUSH_GPU_DIRECT_RDMA_WRITES_TO_ALL_DEVICES) return CUDA_ERROR_INVALID_VALUE;
  }
  state.counts.flushes++;
  return CUDA_SUCCESS;
}
