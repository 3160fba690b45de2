/* Operations on GPU memory, by a program that has its own context. It is linked against the CUDA driver, or the simulated one. */
#include "rank.h"

#include "serry_gpu.h"

#include <signal.h>
#include <stddef.h>

#include "../../../internal/compute/gpu/cuda_types.h"
#define F(name, parameters) CUresult name parameters;
#include "../../../internal/compute/gpu/cuda_functions.h"
CUresult cuCtxCreate_v2(CUcontext *, unsigned, CUdevice);
CUresult cuStreamSynchronize(CUstream);
CUresult cuStreamBeginCapture_v2(CUstream, CUstreamCaptureMode);
CUresult cuStreamEndCapture(CUstream, void **);

#define CU(call) EXPECT((call) == CUDA_SUCCESS)
enum { N = 30000 };

static serry_group world;
static int rank;
static CUstream stream, other;

static void start_cuda(void) {
  int count;
  CUcontext context;
  CU(cuInit(0));
  CU(cuDeviceGetCount(&count));
  CU(cuCtxCreate_v2(&context, 0, rank % count));
  CU(cuStreamCreateWithPriority(&stream, CU_STREAM_NON_BLOCKING, 0));
  CU(cuStreamCreateWithPriority(&other, CU_STREAM_NON_BLOCKING, 0));
}

static void *allocate(size_t bytes) {
  CUdeviceptr p;
  CU(cuMemAlloc_v2(&p, bytes));
  return (void *)(uintptr_t)p;
}

/* upload only enqueues the copy. */
static void upload(void *to, const void *from, size_t bytes, CUstream on) {
  void *copy = memcpy(malloc(bytes), from, bytes);
  CU(cuMemcpyAsync((uintptr_t)to, (uintptr_t)copy, bytes, on));
}

/* download does not wait for stream. */
static void download(void *to, const void *from, size_t bytes) {
  CU(cuMemcpyAsync((uintptr_t)to, (uintptr_t)from, bytes, other));
  CU(cuStreamSynchronize(other));
}

static float host[N];

/* ramp returns device memory that will hold i * factor when the stream gets there. */
static serry_buffer ramp(int factor, CUstream on) {
  serry_buffer b = {allocate(sizeof host), sizeof host};
  for (int i = 0; i < N; i++) host[i] = (float)(i * factor);
  upload(b.data, host, sizeof host, on);
  return b;
}

static void expect_ramp(serry_buffer b, int factor) {
  download(host, b.data, sizeof host);
  for (int i = 0; i < N; i++) EXPECT(host[i] == (float)(i * factor));
}

static serry_call on_gpu(serry_buffer *b) {
  serry_call call = sum(b);
  call.memory = SERRY_GPU_MEMORY, call.stream = (uintptr_t)stream;
  return call;
}

static void operations(void) {
  serry_buffer b = ramp(rank + 1, stream);
  serry_call call = on_gpu(&b);
  OK(serry_run(world, &call, NULL, &error));
  expect_ramp(b, 6);

  serry_work work;
  b = ramp(rank, stream);
  OK(serry_start(world, &call, &work, &error));
  OK(serry_wait(work, 0, NULL, &error));
  serry_work_free(work);
  expect_ramp(b, 3);

  /* A program from before these fields: the memory is recognised, and follows the legacy default stream. */
  b = ramp(2, NULL);
  call.size = offsetof(serry_call, stream);
  OK(serry_run(world, &call, NULL, &error));
  expect_ramp(b, 6);

  b = ramp(rank + 7, stream);
  call = on_gpu(&b);
  call.op = rank == 0 ? SERRY_OP_SEND : SERRY_OP_RECV, call.reduce = 0, call.root = 1 - rank;
  if (rank < 2) OK(serry_run(world, &call, NULL, &error));
  if (rank == 1) expect_ramp(b, 7);
  CU(cuStreamSynchronize(stream));
}

static void refusals(void) {
  serry_buffer b = ramp(1, stream);
  serry_call call = on_gpu(&b);
  void *graph;
  CU(cuStreamBeginCapture_v2(stream, CU_STREAM_CAPTURE_MODE_GLOBAL));
  REFUSED(serry_run(world, &call, NULL, &error), SERRY_ERR_UNSUPPORTED, "outside the capture");
  CU(cuStreamEndCapture(stream, &graph));
  call.memory = 3;
  REFUSED(serry_run(world, &call, NULL, &error), SERRY_ERR_ARGUMENT, "serry_memory_kind");
  call = on_gpu(&b), b.bytes += 4 << 20;
  REFUSED(serry_run(world, &call, NULL, &error), SERRY_ERR_ARGUMENT, "exceed their allocation");
  serry_buffer on_host = {host, b.bytes = sizeof host};
  call.out = &on_host;
  REFUSED(serry_run(world, &call, NULL, &error), SERRY_ERR_ARGUMENT, "host memory");
  call.out = &b;
  OK(serry_run(world, &call, NULL, &error));
  expect_ramp(b, 3);
}

static void loss(void) {
  serry_buffer b = ramp(rank + 1, stream);
  serry_call call = on_gpu(&b);
  OK(serry_run(world, &call, NULL, &error));
  if (rank == 1) raise(SIGKILL);
  b = ramp(rank + 1, stream);
  OK(serry_run(world, &call, NULL, &error));
  expect_ramp(b, 4);
}

static void experts(void) {
  enum { TOKENS = 30, HIDDEN = N / TOKENS };
  int count;
  CU(cuDeviceGetCount(&count));
  serry_ep_config config = SERRY_INIT(serry_ep_config);
  config.experts = 3, config.top_k = 2, config.hidden = HIDDEN, config.gpu = 1 + rank % count;
  serry_ep ep;
  OK(serry_ep_new(world, &config, &ep, &error));
  OK(serry_ep_set_stream(ep, (uintptr_t)stream, &error));

  int32_t ids[TOKENS][2];
  float weights[TOKENS][2];
  for (int t = 0; t < TOKENS; t++) ids[t][0] = t % 3, ids[t][1] = (t + 1) % 3, weights[t][0] = 2, weights[t][1] = 3;
  serry_ep_batch batch = SERRY_INIT(serry_ep_batch);
  batch.tokens = TOKENS, batch.x = ramp(rank + 1, stream).data, batch.weights = &weights[0][0];
  void *ids_on_gpu = allocate(sizeof ids);
  upload(ids_on_gpu, ids, sizeof ids, stream);
  batch.experts = ids_on_gpu;

  serry_ep_step step;
  serry_ep_rows rows = SERRY_INIT(serry_ep_rows);
  serry_ep_output output = SERRY_INIT(serry_ep_output);
  void *y;
  OK(serry_ep_dispatch(ep, &batch, &step, &error));
  OK(serry_ep_receive(step, &rows, &error));
  EXPECT(rows.rows == 2 * TOKENS && rows.counts[0] == 2 * TOKENS);
  OK(serry_ep_output_rows(step, &y, &error));
  CU(cuMemcpyAsync((uintptr_t)y, (uintptr_t)rows.x, rows.rows * HIDDEN * sizeof(float), stream)); /* the expert */
  OK(serry_ep_combine(step, y, &error));
  output.y = allocate(sizeof host);
  OK(serry_ep_result(step, &output, NULL, &error));
  serry_ep_release(step);
  expect_ramp((serry_buffer){output.y, sizeof host}, 5 * (rank + 1));

  int32_t counts[3];
  REFUSED(serry_ep_count(ep, 1, ids_on_gpu, counts, counts, (uint8_t *)counts, &error), SERRY_ERR_ARGUMENT, "experts must be host memory");
  if (rank == 0) batch.experts64 = ids_on_gpu; /* half as long as needed */
  OK(serry_ep_dispatch(ep, &batch, &step, &error));
  REFUSED(serry_ep_receive(step, &rows, &error), SERRY_ERR_STEP, "exceed their allocation");
  serry_ep_release(step);
  OK(serry_ep_close(ep, &error));
}

static void old_driver(void) {
  serry_buffer b = ramp(1, stream), on_host = {host, sizeof host};
  serry_call call = on_gpu(&b);
  REFUSED(serry_run(world, &call, NULL, &error), SERRY_ERR_UNSUPPORTED, "driver 525");
  call = sum(&b);
  REFUSED(serry_run(world, &call, NULL, &error), SERRY_ERR_UNSUPPORTED, "driver 525");
  call = sum(&on_host);
  OK(serry_run(world, &call, NULL, &error));
}

int main(int argc, char **argv) {
  const struct {
    const char *name;
    void (*run)(void);
  } parts[] = {{"operations", operations}, {"refusals", refusals}, {"loss", loss}, {"experts", experts}, {"old_driver", old_driver}};
  EXPECT(argc == 2);
  world = join();
  rank = about(world).rank;
  start_cuda(); /* after the join, which therefore has not found the driver */
  for (size_t i = 0; i < sizeof parts / sizeof *parts; i++) {
    if (strcmp(parts[i].name, argv[1])) continue;
    parts[i].run();
    OK(serry_leave(world, 0, &error));
    return 0;
  }
  return 2;
}
