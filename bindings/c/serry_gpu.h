/* serry_gpu.h: operations on GPU memory. This path has been tested on a simulated CUDA driver only, and has not run on a GPU.
 *
 * A buffer may be a CUDA device pointer: from cudaMalloc, cudaMallocAsync, cudaMallocManaged or cuMemMap, or a part of such memory. The
 * library loads the driver at run time and uses the context that the memory belongs to, so the calling thread needs none. All buffers
 * of a call are on one GPU, and a collective is on GPUs on all ranks or on none.
 *
 * An operation starts after the work that is on serry_call.stream when it is issued. That is a cudaStream_t or CUstream of the same
 * GPU, and 0 is the legacy default stream; cudaStreamPerThread is refused.
 * The operation runs on a stream of the library's. When it has ended, any stream may use its
 * buffers: unlike NCCL's calls, serry_run and serry_wait block the host until the ranks agree on the outcome.
 *
 *     serry_call call = SERRY_INIT(serry_call);
 *     call.memory = SERRY_GPU_MEMORY, call.stream = (uintptr_t)stream;
 *
 * On a stream that is capturing a graph, nothing is issued and the error is SERRY_ERR_UNSUPPORTED. So it is without a usable driver.
 * Exhausted GPU memory is SERRY_ERR_MEMORY. After a sticky CUDA error this rank leaves the world (SERRY_ERR_CLOSED), and the others
 * go on without it. */
#ifndef SERRY_GPU_H
#define SERRY_GPU_H

#include "serry.h"
#include "serry_ep_combine.h"

#ifdef __cplusplus
extern "C" {
#endif

/* The values of serry_call.memory. */
typedef enum serry_memory_kind {
  /* The library asks the driver about each buffer, if a stream is given or the program had initialised CUDA when it made a group. */
  SERRY_ANY_MEMORY = 0,
  SERRY_HOST_MEMORY = 1, /* it does not ask, which is faster */
  SERRY_GPU_MEMORY = 2 /* it refuses other memory. A rank whose buffers are empty needs this if those of the others are on GPUs */
} serry_memory_kind;

/* serry_gpu_prepare loads the library's kernels into the primary context of a device. The driver waits for all work on the GPU to do so.
 * Call it before the program starts a kernel that waits for a peer, or else the first collective or message on that GPU may deadlock.
 * serry_ep_new with a GPU, and the registration of GPU memory, load them too. */
SERRY_API int serry_gpu_prepare(int32_t device, serry_error *error);

/* For bindings whose framework touches the GPU before the library does.
 *
 * serry_gpu_check returns SERRY_ERR_CLOSED if the primary context of a device has a sticky error. The caller should then abort its
 * worlds. */
SERRY_API int serry_gpu_check(int32_t device, serry_error *error);

/* serry_gpu_fetch copies device memory to the host, after the work that is on a stream. If the GPU has failed, or that work takes more
 * than twice the group's timeout plus 10 s, this rank leaves the world. */
SERRY_API int serry_gpu_fetch(serry_group group, void *to, const void *from, uint64_t bytes, uint64_t stream, serry_error *error);

/* serry_gpu_new_stream creates a non-blocking stream of the highest priority in the primary context of a device. The program owns it. */
SERRY_API int serry_gpu_new_stream(int32_t device, uint64_t *stream, serry_error *error);

/* serry_gpu_on_exhaustion sets a function that returns the program's unused GPU memory to the driver, or NULL. If a device is full, the
 * library calls it on any thread, and tries once more before the operation fails. It must not call the library. */
SERRY_API void serry_gpu_on_exhaustion(void (*release)(int32_t device));

/* Expert parallelism. With serry_ep_config.gpu, which needs serry_ep_new, these are device pointers: x, scales and extra of a batch and
 * of the received rows, the experts' results, and the sums. experts, experts64 and weights may be in either memory. All else is host
 * memory: renumber, the arguments of serry_ep_count, what describes the received rows, and the other fields of serry_ep_output.
 *
 * serry_ep_set_stream names the stream on which the program produces and consumes the rows, for the calls that follow, on this layer
 * and all that share its steps. At first it is the legacy default stream. Dispatch, combine and result wait for the work on it, and
 * the output of a call is complete when it returns. Released rows are reused only after the work that is on that stream by then,
 * so do not destroy it before the layer is closed and all kept rows are freed. */
SERRY_API int serry_ep_set_stream(serry_ep ep, uint64_t stream, serry_error *error);

/* serry_ep_reserve_gpu calls serry_gpu_prepare, and sets aside memory of that device until the layer from serry_ep_new is closed. All
 * groups and layers of the process share that memory, which still grows if they need more. After SERRY_ERR_MEMORY nothing is reserved. */
SERRY_API int serry_ep_reserve_gpu(serry_ep ep, int32_t device, uint64_t bytes, serry_error *error);

/* The program's allocator for the primary contexts, such as torch's. Its functions are called on any thread, and must not call the
 * library. */
typedef struct serry_gpu_allocator {
  uint32_t size, reserved;
  /* alloc returns memory that is aligned to 256 bytes, or NULL. The work that is on the stream now may still use it. */
  void *(*alloc)(int32_t device, uint64_t bytes, uint64_t stream);
  void (*free)(void *memory); /* the library no longer uses it */
} serry_gpu_allocator;

/* serry_ep_set_allocator makes later steps take GPU memory that no peer reads from the program, on this layer and all that share its steps.
 * Unless a batch has a destination, each received tensor is then one allocation, which serry_ep_keep_rows refuses: the program can keep it
 * beyond free itself. Such a dispatch also waits for the work that is on the stream when the rows arrive. */
SERRY_API int serry_ep_set_allocator(serry_ep ep, const serry_gpu_allocator *allocator, serry_error *error);

/* serry_ep_combine_if_routed is serry_ep_combine_weighted for a caller that names its experts again: [tokens][top_k], in either memory. If
 * they differ from those that were dispatched, nothing is started and *started is 0. It saves the wait that fetching them would take. */
SERRY_API int serry_ep_combine_if_routed(serry_ep_step step, const void *y, const float *weights, const int64_t *experts, int32_t *started,
                                         serry_error *error);

/* The program's memory for the rows of a layer with SERRY_EP_PADDED and without extra tensors. The step writes it after the work that is
 * on the stream at dispatch. It must stay valid until serry_ep_receive has returned, or the step is released. */
typedef struct serry_ep_destination {
  uint32_t size;
  uint32_t blocks; /* at least the number of this rank's experts */
  void *x; /* [blocks][rows of a block][hidden] */
  float *scales; /* with fp8: [blocks][rows of a block][hidden / 128, rounded up] */
  int32_t *counts; /* [blocks]: the number of rows that each has received */
  uint32_t column_major, reserved; /* 1: the last two dimensions of scales are swapped */
} serry_ep_destination;

/* The two replay functions run a half of a step in one call, between the segments of a CUDA graph. Such a step has the same addresses
 * each time, so the library does not ask the driver about them. All rows, ids and weights must be aligned memory of the primary context of
 * the layer's GPU.
 *
 * serry_ep_replay_dispatch is serry_ep_dispatch, serry_ep_receive and serry_ep_check. It sets the ranks and the epoch of the result. If
 * *step is not 0 after an error, the step must still be released. */
SERRY_API int serry_ep_replay_dispatch(serry_ep ep, const serry_ep_batch *batch, serry_ep_step *step, serry_result *result,
                                       serry_error *error);

typedef struct serry_ep_replayed_combine {
  uint32_t size;
  uint32_t started; /* set by the call */
  const serry_ep_combine_options *options; /* or NULL */
  const void *y;
  const float *weights;
  const int64_t *experts; /* [tokens][top_k], or NULL */
  int32_t *dispatched; /* host memory, [tokens][top_k], or NULL: receives the ids of the dispatch if experts differs from them */
  const serry_ep_output *output;
} serry_ep_replayed_combine;

/* serry_ep_replay_combine is serry_ep_prepare_combine, serry_ep_combine_if_routed, serry_ep_result and serry_ep_release. If it fails, or
 * does not start the combine, the step is not released. */
SERRY_API int serry_ep_replay_combine(serry_ep_step step, serry_ep_replayed_combine *combine, serry_result *result, serry_error *error);

#ifdef __cplusplus
}
#endif

#endif
