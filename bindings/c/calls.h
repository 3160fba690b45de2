/* calls.h: what Go calls in C, where it cannot call a function of the program's itself. */
#ifndef SERRY_CALLS_H
#define SERRY_CALLS_H

#include "lanes.h"
#include "serry.h"
#include "serry_elastic.h"
#include "serry_ep_combine.h"
#include "serry_eplb.h"
#include "serry_failures.h"
#include "serry_gpu.h"
#include "serry_kv.h"
#include "serry_weights.h"
#include "steps.h"

/* The structs of the header that a function only reads. */
typedef const serry_config *config_in;
typedef const serry_store *store_in;
typedef const serry_group_config *group_config_in;
typedef const serry_call *call_in;
typedef const serry_ep_config *ep_config_in;
typedef const serry_ep_batch *ep_batch_in;
typedef const serry_ep_output *ep_output_in;
typedef const serry_ep_combine_options *ep_combine_options_in;
typedef const serry_gpu_allocator *gpu_allocator_in;
typedef const serry_elastic_config *elastic_config_in;
typedef const serry_eplb_problem *eplb_problem_in;
typedef const serry_engine_config *engine_config_in;
typedef const serry_memory *memory_in;
typedef const serry_key *key_in;
typedef const serry_transfer *transfer_in;
typedef const serry_kv_config *kv_config_in;
typedef const serry_kv_options *kv_options_in;
typedef const serry_weights_config *weights_config_in;
typedef const serry_weights_slice *weights_slices_in;
typedef const uint64_t *words_in;
typedef const int64_t *ids_in;
typedef const int32_t *ranks_in;
typedef const float *floats_in;
typedef const char *text_in;
typedef const void *bytes_in;

typedef int (*check_call)(void);
int call_check(check_call check);

/* What a callback hands over, copied; the receiver frees data. */
typedef struct given {
  void *data;
  size_t bytes;
  int some; /* something was given */
} given;

/* The environment as the program has it now. */
char **environment(void);

/* memory_for is serry_alloc's; NULL: there is none. */
void *memory_for(size_t bytes);

typedef void (*attach_call)(void *arg, void (*give)(void *to, const void *bytes, size_t n), void *to);
void call_attach(attach_call attach, void *arg, given *value);

typedef int (*load_call)(void *arg, const char *name, const int32_t *experts, uint32_t count);
int call_load(load_call f, uintptr_t arg, const char *name, const int32_t *experts, uint32_t count);

typedef int (*slot_call)(void *arg, uint32_t layer, uint32_t expert, uint32_t slot);
int call_slot(slot_call f, uintptr_t arg, uint32_t layer, uint32_t expert, uint32_t slot);

typedef void (*done_call)(void *arg);
void call_done(done_call f, void *arg);

typedef void (*release_call)(int32_t device);
void call_release(release_call f, int32_t device);

/* Device addresses are integers for Go. */
uint64_t allocator_alloc(serry_gpu_allocator allocator, int32_t device, uint64_t bytes, uint64_t stream);
void allocator_free(serry_gpu_allocator allocator, uint64_t address);

int store_get(const serry_store *store, const char *key, int64_t timeout, given *value, char *why);
int store_set(const serry_store *store, const char *key, const void *value, size_t bytes, char *why);
int store_compare_set(const serry_store *store, const char *key, const void *expected, size_t expected_bytes, const void *desired,
                      size_t desired_bytes, given *value, char *why);
int store_add(const serry_store *store, const char *key, int64_t delta, int64_t *sum, char *why);

#endif
