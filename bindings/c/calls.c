//go:build linux && cgo

#define _GNU_SOURCE
#include "calls.h"

#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

int call_check(check_call check) { return check(); }

void call_release(release_call f, int32_t device) { f(device); }

uint64_t allocator_alloc(serry_gpu_allocator allocator, int32_t device, uint64_t bytes, uint64_t stream) {
  return (uintptr_t)allocator.alloc(device, bytes, stream);
}

void allocator_free(serry_gpu_allocator allocator, uint64_t address) { allocator.free((void *)(uintptr_t)address); }

char **environment(void) { return environ; }

void *memory_for(size_t bytes) {
  const size_t line = 128, huge = 2 << 20, align = bytes < huge ? line : huge;
  void *memory;
  if (posix_memalign(&memory, align, bytes ? bytes : 1)) return NULL;
  if (align == huge) madvise(memory, bytes & ~(huge - 1), MADV_HUGEPAGE);
  return memset(memory, 0, bytes);
}

/* take is the function that callbacks get as give. */
static void take(void *to, const void *bytes, size_t n) {
  given *g = to;
  void *data = realloc(g->data, n ? n : 1);
  if (!data) return; /* then nothing was given */
  if (n) memcpy(data, bytes, n);
  g->data = data;
  g->bytes = n;
  g->some = 1;
}

int store_get(const serry_store *store, const char *key, int64_t timeout, given *value, char *why) {
  return store->get(store->arg, key, timeout, take, value, why);
}

int store_set(const serry_store *store, const char *key, const void *value, size_t bytes, char *why) {
  return store->set(store->arg, key, value, bytes, why);
}

int store_compare_set(const serry_store *store, const char *key, const void *expected, size_t expected_bytes, const void *desired,
                      size_t desired_bytes, given *value, char *why) {
  return store->compare_set(store->arg, key, expected, expected_bytes, desired, desired_bytes, take, value, why);
}

int store_add(const serry_store *store, const char *key, int64_t delta, int64_t *sum, char *why) {
  return store->add(store->arg, key, delta, sum, why);
}

void call_attach(attach_call attach, void *arg, given *value) { attach(arg, take, value); }

void call_done(done_call f, void *arg) { f(arg); }

int call_load(load_call f, uintptr_t arg, const char *name, const int32_t *experts, uint32_t count) {
  return f((void *)arg, name, experts, count);
}

int call_slot(slot_call f, uintptr_t arg, uint32_t layer, uint32_t expert, uint32_t slot) { return f((void *)arg, layer, expert, slot); }
