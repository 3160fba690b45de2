//go:build linux && cgo

#define _GNU_SOURCE
#include "driver.h"

#include <dlfcn.h>
#include <link.h>
#include <sched.h>
#include <stdio.h>
#include <string.h>
#include <time.h>

#include "cuda_types.h"

static struct {
#define F(name, parameters) CUresult(*name) parameters;
#include "cuda_functions.h"
#undef F
} cu;

const char* gpu_open(const char* name, int only_mapped) {
  static char reason[512];
  void* library = dlopen(name, RTLD_NOW | (only_mapped ? RTLD_NOLOAD : 0));
  if (!library) {
    const char* text = dlerror();
    snprintf(reason, sizeof reason, "%s", text ? text : "not loaded");
    return reason;
  }
#define F(name, parameters) *(void**)&cu.name = dlsym(library, #name);
#include "cuda_functions.h"
#undef F
  if (cu.cuInit && cu.cuDriverGetVersion) return NULL;
  snprintf(reason, sizeof reason, "%s is not a CUDA driver", name);
  return reason;
}

static int first_library(struct dl_phdr_info* info, size_t size, void* count) {
  *(uint64_t*)count = info->dlpi_adds;
  return 1;
}

uint64_t gpu_libraries(void) {
  uint64_t count = 0;
  dl_iterate_phdr(first_library, &count);
  return count;
}

const char* gpu_error_name(int code) {
  const char* name = NULL;
  if (cu.cuGetErrorName) cu.cuGetErrorName(code, &name);
  return name;
}

// TRY calls a function, keeps the first failure in r, and is true on success. An old driver lacks some functions.
#define TRY(name, ...) note(r, #name, cu.name ? cu.name(__VA_ARGS__) : CUDA_ERROR_NOT_SUPPORTED)

static int note(gpu_result* r, const char* call, CUresult code) {
  if (code != CUDA_SUCCESS && r->code == CUDA_SUCCESS) r->code = code, r->call = call;
  return code == CUDA_SUCCESS;
}

// attribute returns 0 for an attribute that the driver does not know.
static int attribute(CUdevice device, CUdevice_attribute which) {
  int value = 0;
  return cu.cuDeviceGetAttribute(&value, which, device) == CUDA_SUCCESS ? value : 0;
}

static void describe(gpu_result* r, int ordinal) {
  CUdevice d;
  if (!TRY(cuDeviceGet, &d, ordinal)) return;
  r->v[0] = d;
  r->v[1] = attribute(d, CU_DEVICE_ATTRIBUTE_MULTIPROCESSOR_COUNT);
  r->v[2] = 10 * attribute(d, CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR) + attribute(d, CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MINOR);
  if (attribute(d, CU_DEVICE_ATTRIBUTE_VIRTUAL_MEMORY_MANAGEMENT_SUPPORTED) &&
      attribute(d, CU_DEVICE_ATTRIBUTE_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR_SUPPORTED))
    r->v[3] |= GPU_SHARES;
  if (attribute(d, CU_DEVICE_ATTRIBUTE_GPU_DIRECT_RDMA_WITH_CUDA_VMM_SUPPORTED)) r->v[3] |= GPU_SHARES_RDMA;
  if (attribute(d, CU_DEVICE_ATTRIBUTE_GPU_DIRECT_RDMA_SUPPORTED)) r->v[3] |= GPU_RDMA;
  if (attribute(d, CU_DEVICE_ATTRIBUTE_DMA_BUF_SUPPORTED)) r->v[3] |= GPU_DMABUF;
  const int ordering = attribute(d, CU_DEVICE_ATTRIBUTE_GPU_DIRECT_RDMA_WRITES_ORDERING);
  if (ordering < CU_GPU_DIRECT_RDMA_WRITES_ORDERING_OWNER) r->v[3] |= GPU_UNORDERED;
  if (ordering < CU_GPU_DIRECT_RDMA_WRITES_ORDERING_ALL_DEVICES) r->v[3] |= GPU_UNORDERED_PEERS;
  if (attribute(d, CU_DEVICE_ATTRIBUTE_GPU_DIRECT_RDMA_FLUSH_WRITES_OPTIONS) & CU_FLUSH_GPU_DIRECT_RDMA_WRITES_OPTION_HOST)
    r->v[3] |= GPU_FLUSHES;
  if (attribute(d, CU_DEVICE_ATTRIBUTE_CAN_USE_HOST_POINTER_FOR_REGISTERED_MEM)) r->v[3] |= GPU_HOST_POINTERS;
}

// pointer returns the kind, context, ordinal, and start and size of the address range of an address. Unlike
// cuPointerGetAttribute, this call succeeds for memory that the driver does not know.
static void pointer(gpu_result* r, CUdeviceptr address) {
  CUcontext context = NULL;
  unsigned type = 0, managed = 0, mapped = 0;
  int ordinal = 0;
  CUdeviceptr start = 0;
  size_t size = 0;
  CUpointer_attribute which[] = {CU_POINTER_ATTRIBUTE_CONTEXT,   CU_POINTER_ATTRIBUTE_MEMORY_TYPE,    CU_POINTER_ATTRIBUTE_IS_MANAGED,
                                 CU_POINTER_ATTRIBUTE_MAPPED,    CU_POINTER_ATTRIBUTE_DEVICE_ORDINAL, CU_POINTER_ATTRIBUTE_RANGE_START_ADDR,
                                 CU_POINTER_ATTRIBUTE_RANGE_SIZE};
  void* values[] = {&context, &type, &managed, &mapped, &ordinal, &start, &size};
  if (!TRY(cuPointerGetAttributes, sizeof which / sizeof *which, which, values, address)) return;
  if (managed) r->v[0] = GPU_MANAGED;
  else if (type == CU_MEMORYTYPE_HOST) r->v[0] = GPU_PINNED;
  else if (type == CU_MEMORYTYPE_DEVICE) r->v[0] = mapped || context ? GPU_DEVICE : GPU_UNMAPPED;
  else r->v[0] = address - start < size ? GPU_UNMAPPED : GPU_HOST;
  r->v[1] = (uintptr_t)context, r->v[2] = ordinal, r->v[3] = start, r->v[4] = size;
}

static CUmemAllocationProp shareable(CUdevice device, int rdma) {
  CUmemAllocationProp p;
  memset(&p, 0, sizeof p);
  p.type = CU_MEM_ALLOCATION_TYPE_PINNED;
  p.requestedHandleTypes = CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR;
  p.location.type = CU_MEM_LOCATION_TYPE_DEVICE;
  p.location.id = device;
  p.allocFlags.gpuDirectRDMACapable = rdma;
  return p;
}

static void map(gpu_result* r, CUmemGenericAllocationHandle handle, size_t size, CUdevice device, int writable) {
  CUdeviceptr address;
  CUmemAccessDesc access = {{CU_MEM_LOCATION_TYPE_DEVICE, device},
                            writable ? CU_MEM_ACCESS_FLAGS_PROT_READWRITE : CU_MEM_ACCESS_FLAGS_PROT_READ};
  if (!TRY(cuMemAddressReserve, &address, size, 0, 0, 0)) return;
  if (TRY(cuMemMap, address, size, 0, handle, 0)) {
    r->v[0] = address;
    if (TRY(cuMemSetAccess, address, size, &access, 1)) return;
    TRY(cuMemUnmap, address, size);
  }
  TRY(cuMemAddressFree, address, size);
}

// launch pads the parameter, of which the driver reads as many bytes as the kernel declares.
static void launch(gpu_result* r, CUfunction f, CUstream stream, uint64_t grid, unsigned block, const char* data, size_t size) {
  _Alignas(16) char parameter[4096];
  memcpy(parameter, data, size);
  memset(parameter + size, 0, sizeof parameter - size);
  void* parameters[] = {parameter};
  TRY(cuLaunchKernel, f, (uint32_t)grid, grid >> 32, 1, block, 1, 1, 0, stream, parameters, NULL);
}

static void run(gpu_result* r, enum gpu_op op, uint64_t a, uint64_t b, uint64_t c, uint64_t d, char* data, size_t size) {
  union {
    uint64_t bits;
    int number;
    size_t size;
    void* host;
    CUdeviceptr address;
    CUmemGenericAllocationHandle handle;
    CUcontext context;
    CUstream stream;
    CUevent event;
    CUmodule module;
    CUfunction function;
    CUstreamCaptureStatus capture;
  } out = {0}, more = {0};
  CUmemAllocationProp prop;
  CUipcMemHandle ipc;
  unsigned flags = 1;
  switch (op) {
    case OP_INIT: TRY(cuInit, 0); break;
    case OP_VERSION: TRY(cuDriverGetVersion, &out.number); break;
    case OP_COUNT: TRY(cuDeviceGetCount, &out.number); break;
    case OP_DESCRIBE: describe(r, a); return;
    case OP_NAME: TRY(cuDeviceGetName, data, size, a); break;
    case OP_PCI: TRY(cuDeviceGetPCIBusId, data, size, a); break;
    case OP_UUID: TRY(cuDeviceGetUuid_v2, (CUuuid*)data, a); break;
    case OP_CAN_ACCESS: TRY(cuDeviceCanAccessPeer, &out.number, a, b); break;
    case OP_PEER_ATOMICS: TRY(cuDeviceGetP2PAttribute, &out.number, CU_DEVICE_P2P_ATTRIBUTE_NATIVE_ATOMIC_SUPPORTED, a, b); break;
    case OP_PRIMARY: TRY(cuDevicePrimaryCtxRetain, &out.context, a); break;
    case OP_PRIMARY_ACTIVE: TRY(cuDevicePrimaryCtxGetState, a, &flags, &out.number); break;
    case OP_POINTER: pointer(r, a); return;
    case OP_MAPPING: TRY(cuMemGetAddressRange_v2, &out.address, &more.size, a); break;
    case OP_SYNC_MEMOPS: TRY(cuPointerSetAttribute, &flags, CU_POINTER_ATTRIBUTE_SYNC_MEMOPS, a); break;
    case OP_ALLOC: TRY(cuMemAlloc_v2, &out.address, a); break;
    case OP_FREE: TRY(cuMemFree_v2, a); break;
    case OP_ALLOC_HOST: TRY(cuMemHostAlloc, &out.host, a, CU_MEMHOSTALLOC_PORTABLE | CU_MEMHOSTALLOC_DEVICEMAP); break;
    case OP_PIN: TRY(cuMemHostRegister_v2, (void*)a, b, CU_MEMHOSTREGISTER_PORTABLE | CU_MEMHOSTREGISTER_DEVICEMAP); break;
    case OP_GRANULARITY:
      prop = shareable(a, 0);
      TRY(cuMemGetAllocationGranularity, &out.size, &prop, CU_MEM_ALLOC_GRANULARITY_MINIMUM);
      break;
    case OP_CREATE:
      prop = shareable(a, c);
      TRY(cuMemCreate, &out.handle, b, &prop, 0);
      break;
    case OP_IMPORT: TRY(cuMemImportFromShareableHandle, &out.handle, (void*)a, CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR); break;
    case OP_RELEASE: TRY(cuMemRelease, a); break;
    case OP_MAP: map(r, a, b, c, d); return;
    case OP_UNMAP:
      if (TRY(cuMemUnmap, a, b)) TRY(cuMemAddressFree, a, b);
      break;
    case OP_EXPORT: TRY(cuMemExportToShareableHandle, &out.number, a, CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR, 0); break;
    case OP_DMABUF: TRY(cuMemGetHandleForAddressRange, &out.number, a, b, CU_MEM_RANGE_HANDLE_TYPE_DMA_BUF_FD, 0); break;
    case OP_IPC_EXPORT: TRY(cuIpcGetMemHandle, (CUipcMemHandle*)data, a); break;
    case OP_IPC_OPEN:
      memcpy(&ipc, data, sizeof ipc);
      TRY(cuIpcOpenMemHandle_v2, &out.address, ipc, CU_IPC_MEM_LAZY_ENABLE_PEER_ACCESS);
      break;
    case OP_IPC_CLOSE: TRY(cuIpcCloseMemHandle, a); break;
    case OP_FLUSH:
      TRY(cuFlushGPUDirectRDMAWrites, CU_FLUSH_GPU_DIRECT_RDMA_WRITES_TARGET_CURRENT_CTX, CU_FLUSH_GPU_DIRECT_RDMA_WRITES_TO_ALL_DEVICES);
      break;
    case OP_SYNCHRONIZE: TRY(cuCtxSynchronize); break;
    case OP_NEW_STREAM:
      if (TRY(cuCtxGetStreamPriorityRange, NULL, &more.number))
        TRY(cuStreamCreateWithPriority, &out.stream, CU_STREAM_NON_BLOCKING, more.number);
      break;
    case OP_CLOSE_STREAM: TRY(cuStreamDestroy_v2, (CUstream)a); break;
    case OP_MARK:
      if (TRY(cuStreamIsCapturing, (CUstream)a, &out.capture) &&
          note(r, "cuStreamIsCapturing", out.capture ? CUDA_ERROR_STREAM_CAPTURE_UNSUPPORTED : CUDA_SUCCESS) && b)
        TRY(cuEventRecord, (CUevent)b, (CUstream)a);
      break;
    case OP_NEW_EVENT: TRY(cuEventCreate, &out.event, CU_EVENT_DISABLE_TIMING); break;
    case OP_CLOSE_EVENT: TRY(cuEventDestroy_v2, (CUevent)a); break;
    case OP_RECORD: TRY(cuEventRecord, (CUevent)b, (CUstream)a); break;
    case OP_WAIT_EVENT: TRY(cuStreamWaitEvent, (CUstream)a, (CUevent)b, 0); break;
    case OP_COPY: TRY(cuMemcpyAsync, b, c, d, (CUstream)a); break;
    case OP_ZERO: TRY(cuMemsetD8Async, b, 0, c, (CUstream)a); break;
    case OP_MODULE: TRY(cuModuleLoadData, &out.module, data); break;
    case OP_FUNCTION: TRY(cuModuleGetFunction, &out.function, (CUmodule)a, data); break;
    case OP_LAUNCH: launch(r, (CUfunction)b, (CUstream)a, c, d, data, size); break;
  }
  r->v[0] = out.bits, r->v[1] = more.bits;
}

// visit is what a thread must restore when it leaves a context.
typedef struct {
  int entered, relaxed;
  CUstreamCaptureMode mode;
} visit;

// enter makes a context current. Outside of relaxed mode, a query or an allocation would invalidate a graph that another thread is
// capturing.
static visit enter(gpu_result* r, uint64_t context, int relax) {
  visit v = {.mode = CU_STREAM_CAPTURE_MODE_RELAXED};
  v.entered = TRY(cuCtxPushCurrent_v2, (CUcontext)context);
  v.relaxed = v.entered && relax && TRY(cuThreadExchangeStreamCaptureMode, &v.mode);
  return v;
}

static int is_current(uint64_t context) {
  CUcontext current = NULL;
  return cu.cuCtxGetCurrent && cu.cuCtxGetCurrent(&current) == CUDA_SUCCESS && current == (CUcontext)context;
}

static void leave(visit v) {
  CUcontext ours;
  if (v.relaxed) cu.cuThreadExchangeStreamCaptureMode(&v.mode);
  if (v.entered) cu.cuCtxPopCurrent_v2(&ours);
}

gpu_result gpu_call(int op, uint64_t context, uint64_t a, uint64_t b, uint64_t c, uint64_t d, char* data, uint64_t size) {
  gpu_result result = {0};
  visit v = context ? enter(&result, context, 1) : (visit){0};
  if (!result.code) run(&result, op, a, b, c, d, data, size);
  leave(v);
  return result;
}

static int64_t nanoseconds(void) {
  struct timespec t;
  clock_gettime(CLOCK_MONOTONIC, &t);
  return t.tv_sec * 1000000000ll + t.tv_nsec;
}

// A wait spins for SPIN_NS, which covers the kernels between two calls of a decoding step. After that it sleeps for a 64th of its age.
// It yields its core only after BUSY_NS, because that system call would delay the end of a small kernel's wait.
enum { BUSY_NS = 20000, SPIN_NS = 5000000, LONGEST_SLEEP_NS = 1000000 };

// poll_event's last query comes after the limit has passed, since the process may be stopped at any time.
static CUresult poll_event(CUevent event, int64_t waited, int64_t limit) {
  CUresult code = cu.cuEventQuery(event);
  for (int64_t start = nanoseconds(), spent = 0; code == CUDA_ERROR_NOT_READY && spent < limit; code = cu.cuEventQuery(event)) {
    const int64_t age = waited + spent, pause = age / 64 < LONGEST_SLEEP_NS ? age / 64 : LONGEST_SLEEP_NS;
    if (age >= SPIN_NS) nanosleep(&(struct timespec){0, pause < limit - spent ? pause : limit - spent}, NULL);
    else if (spent >= BUSY_NS) sched_yield();
    spent = nanoseconds() - start;
  }
  return code;
}

gpu_result gpu_batch(uint64_t context, const gpu_command* commands, uint64_t count, char* data, uint64_t event, int64_t waited,
                     int64_t limit) {
  gpu_result result = {0}, *r = &result;
  uint64_t ran = 0;
  // To queue work on a stream disturbs no capture on another, and a program's own thread usually has the context already.
  visit v = !event && is_current(context) ? (visit){0} : enter(r, context, event != 0);
  while (!r->code && ran < count) {
    const gpu_command* c = &commands[ran];
    run(r, c->op, c->a, c->b, c->c, c->d, c->size ? data + c->at : "", c->size);
    ran += !r->code;
  }
  if (!r->code && event) note(r, "cuEventQuery", poll_event((CUevent)event, waited, limit));
  leave(v);
  r->v[0] = ran;
  return result;
}
