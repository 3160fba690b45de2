/* gpu_transfer.c: serry_engine_* and serry_kv_* on GPU memory. It loads the driver that SERRY_CUDA_DRIVER names. */
#include "rank.h"
#include "serry_kv.h"

#include <dlfcn.h>

enum { BYTES = 300000 };

static void *driver;

/* cu calls a function of the driver, all of whose arguments are integers or pointers. */
static void cu(const char *name, uintptr_t a, uintptr_t b, uintptr_t c, uintptr_t d) {
  int (*function)(uintptr_t, uintptr_t, uintptr_t, uintptr_t);
  *(void **)&function = dlsym(driver, name);
  EXPECT(function && function(a, b, c, d) == 0);
}

static void *allocate(void) {
  void *memory = NULL;
  cu("cuMemAlloc_v2", (uintptr_t)&memory, BYTES, 0, 0);
  return memory;
}

static void copy(void *to, const void *from, uintptr_t stream) { cu("cuMemcpyAsync", (uintptr_t)to, (uintptr_t)from, BYTES, stream); }

int main(void) {
  static char want[BYTES], got[BYTES];
  for (int i = 0; i < BYTES; i++) want[i] = (char)(i % 251);
  serry_engine engine, other;
  OK(serry_engine_open(NULL, 0, &engine, &error)); /* before the program starts CUDA */
  OK(serry_engine_open(NULL, 0, &other, &error));

  const char *path = getenv("SERRY_CUDA_DRIVER");
  uintptr_t context, stream;
  EXPECT((driver = dlopen(path ? path : "libcuda.so.1", RTLD_NOW)));
  cu("cuInit", 0, 0, 0, 0);
  cu("cuDevicePrimaryCtxRetain", (uintptr_t)&context, 0, 0, 0);
  cu("cuCtxPushCurrent_v2", context, 0, 0, 0);
  cu("cuStreamCreateWithPriority", (uintptr_t)&stream, 1, 0, 0);
  void *source = allocate(), *region = allocate(), *back = allocate();

  serry_memory memory = {.size = sizeof memory, .data = region, .bytes = BYTES};
  serry_request request = {.local = source, .bytes = BYTES, .op = SERRY_WRITE};
  serry_engine_info info = SERRY_INIT(serry_engine_info);
  serry_peer peer;
  OK(serry_engine_register(other, &memory, &request.key, &error));
  OK(serry_engine_describe(other, &info, &error));
  OK(serry_engine_connect(engine, info.address, 0, &peer, &error));
  copy(source, want, stream);
  const serry_transfer transfer = {.size = sizeof transfer, .count = 1, .requests = &request, .unregistered_local = 1, .stream = stream};
  OK(serry_engine_transfer(peer, &transfer, &error));

  const serry_kv_config config = {.size = sizeof config, .memory = 1 << 20};
  serry_kv kv;
  uint64_t bytes;
  OK(serry_kv_open(&config, &kv, &error));
  OK(serry_kv_put(kv, "k", 1, region, BYTES, NULL, &error));
  OK(serry_kv_get(kv, "k", 1, back, BYTES, &bytes, &error));
  copy(got, back, stream);
  cu("cuStreamSynchronize", stream, 0, 0, 0);
  EXPECT(bytes == BYTES && !memcmp(want, got, BYTES));
  OK(serry_kv_close(kv, &error));
  OK(serry_engine_close(engine, &error));
  OK(serry_engine_close(other, &error));
  return 0;
}
