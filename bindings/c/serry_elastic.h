/* serry_elastic.h: what a replacement inherits of an expert-parallel layer, and the repair and rebalancing of experts while steps run.
 * The conventions of serry.h apply. docs/reference/placement.md is the manual. */
#ifndef SERRY_ELASTIC_H
#define SERRY_ELASTIC_H

#include "serry.h"

#ifdef __cplusplus
extern "C" {
#endif

/* serry_ep_attach sets the bytes that serry_ep_attached gives, here and on a replacement whose serry_ep_new finds this layer. All ranks
 * attach the same bytes between the same two boundaries. serry_ep_attached copies at most *bytes, and sets *bytes to the whole length. */
SERRY_API int serry_ep_attach(serry_ep ep, const void *state, uint32_t bytes, serry_error *error);
SERRY_API int serry_ep_attached(serry_ep ep, void *state, uint32_t *bytes, serry_error *error);

/* serry_ep_load_experts calls serry_config.load_experts for this rank's experts, unless they are loaded, and so
 * does serry_ep_place from then on. It is local. All ranks call it before the layer's first step, with one
 * name for each placement. If loading fails, this rank is a lost rank of the layer.
 *
 * load_experts loads the weights of the experts (ascending, perhaps none), in place of those that it has loaded
 * under that name before, and returns 0. It runs on the thread that has called the library, and must not call
 * it for that layer. It and load_arg must stay valid as long as the world.
 *
 * A replacement loads in serry_join, before it asks for admission, and again if the placement has changed
 * meanwhile. Nobody waits for that, and it does not count towards the timeout. */
SERRY_API int serry_ep_load_experts(serry_ep ep, const char *name, serry_error *error);

typedef uint64_t serry_elastic;

/* One weight array of a layer, [slots][slot_bytes]. An expert has the same slot in all arrays of its layer.
 *
 * Arrays may be on one GPU, which has run on a simulated driver only. The program then uses them on the stream that
 * serry_ep_set_stream has named at serry_elastic_new and at each serry_elastic_sync. A slot is reused only after the work
 * on that stream. load must wait for its writes, unless they are on the legacy default stream. */
typedef struct serry_elastic_array {
  void *data;
  uint64_t slot_bytes;
} serry_elastic_array;

typedef struct serry_elastic_config {
  uint32_t size;
  uint32_t layers;
  uint32_t experts;
  uint32_t slots; /* of each layer on this rank; it may differ between ranks. With 0, arrays, weights, format and load are ignored */
  uint32_t arrays; /* of each layer */
  uint32_t replicas; /* to keep of each expert; 0: 2 */
  uint32_t loaded_count;
  int32_t rebalance_every; /* calls of serry_elastic_sync between examinations of the loads; 0: 1000; negative: never */
  const serry_elastic_array *weights; /* [layers][arrays]; the memory must stay valid until serry_elastic_close */
  const int32_t *loaded; /* [loaded_count]: the experts that the first slots of every layer hold already */
  const char *format; /* describes the types and shapes of the arrays, for comparison between the ranks; or NULL */
  int64_t bytes_per_second; /* the most that this rank fetches; 0: 128 MiB */
  uint64_t primary_only; /* 1: one replica of each expert gets all its rows; the same on all ranks */
  uint64_t weights_version; /* identifies the contents of the weights, for serry_elastic_rewrite; the same on all ranks */
  uint64_t avoid_slow_ranks; /* 1: most rows of a slow rank go to other replicas; the same on all ranks */
  /* load reads an expert from storage into a free slot of all arrays of its layer, and returns 0. The library calls it for experts
   * that no live rank holds, one at a time and on a thread of its own, while steps run. It must not call the library. It is
   * tried again each second after a failure, or if its bytes differ from those that the ranks have served.
   *
   * With it, the ranks need only enough slots to hold each expert once. It is NULL on all ranks or none. */
  int (*load)(void *arg, uint32_t layer, uint32_t expert, uint32_t slot);
  void *load_arg; /* must stay valid until serry_elastic_close */
} serry_elastic_config;

/* The outcome of serry_elastic_sync. It is the same on all ranks, except for changed on a rank that has just joined. */
typedef struct serry_elastic_status {
  uint32_t size;
  uint32_t changed; /* 1: the placement is new, so derive the layers again */
  uint32_t missing; /* experts of all layers that no active rank holds */
  uint32_t survives_rank; /* 1: none would be missing after the loss of any one more rank */
  uint32_t survives_host; /* 1: or of any one host */
  uint32_t busy; /* 1: plans, loads or copies are under way, and take effect in a later call */
  uint64_t version;
  uint64_t fetched_bytes, planned_bytes; /* of all ranks together, while busy */
  uint64_t no_room; /* 1: the active ranks have too few slots for the missing experts */
} serry_elastic_status;

/* serry_elastic_new takes over the experts of a layer from serry_ep_new. All active ranks call it, and a replacement makes the same call.
 * From then on the library writes to the slots that serve no expert, and peers read the others: the program must write to none. */
SERRY_API int serry_elastic_new(serry_ep ep, const serry_elastic_config *config, serry_elastic *elastic, serry_error *error);

/* serry_elastic_sync is collective. Call it after each serry_boundary, before the next step. A loop that begins with a boundary
 * needs no earlier call. It never waits for a copy. A step that began before one call must end before the next. */
SERRY_API int serry_elastic_sync(serry_elastic elastic, serry_elastic_status *status, serry_error *error);

/* serry_elastic_derive is serry_ep_derive with the present placement of a layer. Its dispatches count towards that layer's loads.
 * If there are several layers, they also carry its number, unless serry_ep_batch.layer gives another.
 * A step on the original layer fails with SERRY_ERR_STEP once an active rank lacks an expert of its placement. */
SERRY_API int serry_elastic_derive(serry_elastic elastic, uint32_t layer, const serry_ep_config *config, serry_ep *derived,
                                   serry_error *error);

/* serry_elastic_slots writes the slot of each expert of a layer [experts], or -1 if this rank does not serve it. */
SERRY_API int serry_elastic_slots(serry_elastic elastic, uint32_t layer, int32_t *slots, serry_error *error);

/* serry_elastic_speeds writes the speed of each rank's experts [ranks], in percent: 100 unless avoid_slow_ranks
 * has found it slow, and 0 if it is lost. They are the same on all ranks, and change only with status.changed. */
SERRY_API int serry_elastic_speeds(serry_elastic elastic, uint32_t *speeds, uint32_t ranks, serry_error *error);

/* serry_elastic_drain asks the other ranks to take over this rank's experts. It neither communicates nor waits.
 * Call it after each serry_elastic_sync, and go on with the steps until *done is 1. Then finish the steps in
 * flight, and call serry_leave. If all ranks drain, all are done after the same sync.
 *
 * SERRY_ERR_ARGUMENT says that the others lack the room, and this rank still serves. The request ends with that,
 * unless it is repeated after the next sync. */
SERRY_API int serry_elastic_drain(serry_elastic elastic, uint32_t *done, serry_error *error);

/* serry_elastic_rewrite calls write, which may put another version of the weights into the slots that serve, and must not call the library
 * for this layer. Copies of the old version are discarded, and load must give the new one from then on. All ranks call it
 * between the same two calls of serry_elastic_sync. It first waits for a call of load that is in progress. */
SERRY_API int serry_elastic_rewrite(serry_elastic elastic, uint64_t weights_version, void (*write)(void *arg), void *arg,
                                    serry_error *error);

/* serry_elastic_close ends the copies, waits for a call of load, and gives the weights back. For the others, this rank is lost. */
SERRY_API int serry_elastic_close(serry_elastic elastic, serry_error *error);

#ifdef __cplusplus
}
#endif

#endif
