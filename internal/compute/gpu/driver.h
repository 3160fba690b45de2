// The C half of package gpu: each entry point enters a context, makes its calls and leaves it again, all on one thread.
#pragma once

#include <stdint.h>

// In the order of the constants in op.go.
enum gpu_op {
  OP_INIT,
  OP_VERSION,
  OP_COUNT,
  OP_DESCRIBE,
  OP_NAME,
  OP_PCI,
  OP_UUID,
  OP_CAN_ACCESS,
  OP_PEER_ATOMICS,
  OP_PRIMARY,
  OP_PRIMARY_ACTIVE,
  OP_POINTER,
  OP_MAPPING,
  OP_SYNC_MEMOPS,
  OP_ALLOC,
  OP_FREE,
  OP_ALLOC_HOST,
  OP_PIN,
  OP_GRANULARITY,
  OP_CREATE,
  OP_IMPORT,
  OP_RELEASE,
  OP_MAP,
  OP_UNMAP,
  OP_EXPORT,
  OP_DMABUF,
  OP_IPC_EXPORT,
  OP_IPC_OPEN,
  OP_IPC_CLOSE,
  OP_FLUSH,
  OP_SYNCHRONIZE,
  OP_NEW_STREAM,
  OP_CLOSE_STREAM,
  OP_MARK,
  OP_NEW_EVENT,
  OP_CLOSE_EVENT,
  OP_RECORD,
  OP_WAIT_EVENT,
  OP_COPY,
  OP_ZERO,
  OP_MODULE,
  OP_FUNCTION,
  OP_LAUNCH,
};

// The bits that OP_DESCRIBE returns.
enum {
  GPU_SHARES = 1,
  GPU_SHARES_RDMA = 2,
  GPU_RDMA = 4,
  GPU_DMABUF = 8,
  GPU_UNORDERED = 16,
  GPU_UNORDERED_PEERS = 32,
  GPU_FLUSHES = 64,
  GPU_HOST_POINTERS = 128,
};

// The kinds of memory that OP_POINTER returns.
enum { GPU_HOST, GPU_PINNED, GPU_DEVICE, GPU_MANAGED, GPU_UNMAPPED };

typedef struct {
  int code; // a CUresult
  const char* call; // the function that returned it
  uint64_t v[6];
} gpu_result;

// gpu_open loads the driver, or with only_mapped finds it if the process has loaded it. It returns NULL or the reason for a failure.
const char* gpu_open(const char* name, int only_mapped);

// gpu_libraries returns a number that changes whenever the process loads a library.
uint64_t gpu_libraries(void);

const char* gpu_error_name(int code);

// gpu_call runs op in a context, or in none if that is 0.
gpu_result gpu_call(int op, uint64_t context, uint64_t a, uint64_t b, uint64_t c, uint64_t d, char* data, uint64_t size);

// gpu_command is an op of a batch. Its data is size bytes from at on.
typedef struct {
  uint64_t op, a, b, c, d, at, size;
} gpu_command;

// gpu_batch runs commands in a context, up to the first that fails, and returns the number that succeeded in v[0]. Then it polls an event,
// unless that is 0, for up to limit nanoseconds. waited is how long the caller has waited for the event before.
gpu_result gpu_batch(uint64_t context, const gpu_command* commands, uint64_t count, char* data, uint64_t event, int64_t waited,
                     int64_t limit);
