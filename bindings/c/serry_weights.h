/* serry_weights.h: numbered versions of named tensors, from trainers to workers. The conventions of serry.h apply, and docs/guides/weights.md
 * is the manual. A timeout of 0 is 10 minutes. Tensors may be on a GPU, where no work may be pending on them; that has not run on a
 * real one. Other tensors than the published ones give SERRY_ERR_MISMATCH, and a version that no holder has gives SERRY_ERR_PEER_LOST. */
#ifndef SERRY_WEIGHTS_H
#define SERRY_WEIGHTS_H

#include "serry_engine.h"

#ifdef __cplusplus
extern "C" {
#endif

typedef uint64_t serry_weights;

#define SERRY_WEIGHTS_MAX_DIMS 8

/* A slice of a tensor: extent[d] elements from start[d] in each dimension. Its memory is contiguous and row-major. */
typedef struct serry_weights_slice {
  const char *name, *type;
  void *data; /* of a worker: valid until serry_weights_close or serry_weights_rebind. The program must not write to it */
  uint32_t element_bytes, dims;
  int64_t shape[SERRY_WEIGHTS_MAX_DIMS], start[SERRY_WEIGHTS_MAX_DIMS], extent[SERRY_WEIGHTS_MAX_DIMS];
} serry_weights_slice;

typedef struct serry_weights_config {
  uint32_t size;
  uint32_t rank, ranks; /* of a trainer, whose ranks together have all tensors; ranks is 0 for a worker */
  uint32_t count; /* of slices. A worker with none keeps all published tensors in the library, for serry_weights_read */
  const serry_weights_slice *slices;
  const char *peers; /* addresses of other trainers and workers, separated by commas; one that runs is enough; or NULL */
  int64_t stall; /* how long a holder may be silent before another takes its place; 0: 2 s */
  uint64_t progress; /* 1: show the progress of long updates on stderr */
  const char *job; /* or NULL. Nodes of different jobs ignore each other */
  const char *run; /* of a trainer, or NULL: the same on all its ranks, and another one after each return to a checkpoint */
} serry_weights_config;

/* serry_weights_open starts a trainer rank or a worker on an engine, which serves only this one and must outlive it. */
SERRY_API int serry_weights_open(serry_engine engine, const serry_weights_config *config, serry_weights *weights, serry_error *error);
SERRY_API int serry_weights_close(serry_weights weights, serry_error *error);

/* serry_weights_rebind gives the slices of the configuration other data. A worker whose tensors have moved is then without a version until
 * its next switch, and with a count of 0 also without tensors. For a trainer, between two versions, equal slices with the same data are
 * tied: they are staged and sent once, and writing the first of them is enough. The data is not read. */
SERRY_API int serry_weights_rebind(serry_weights weights, const serry_weights_slice *slices, uint32_t count, serry_error *error);

/* A trainer writes each of its slices, which copies it, and then publishes them under a number above the last one. */
SERRY_API int serry_weights_write(serry_weights weights, uint32_t slice, const void *data, uint64_t bytes, serry_error *error);
SERRY_API int serry_weights_publish(serry_weights weights, uint64_t version, serry_error *error);

/* serry_weights_fetch starts to fetch *version into a staging copy. If that is 0, it finds the current version and sets it. peers adds
 * to those of the configuration, or is NULL. The timeout is for the whole fetch. serry_weights_discard gives the version up. */
SERRY_API int serry_weights_fetch(serry_weights weights, uint64_t *version, const char *peers, int64_t timeout, serry_error *error);
SERRY_API int serry_weights_discard(serry_weights weights, serry_error *error);

/* For a worker without slices: serry_weights_find only searches as serry_weights_fetch does, and serry_weights_describe then lists the
 * published tensors. Before its first version, serry_weights_select limits what it keeps to some slices, whose data is ignored. */
SERRY_API int serry_weights_find(serry_weights weights, uint64_t *version, const char *peers, int64_t timeout, serry_error *error);
SERRY_API int serry_weights_select(serry_weights weights, const serry_weights_slice *slices, uint32_t count, serry_error *error);

/* serry_weights_wait returns the outcome of a worker's fetch. For a trainer it returns when no worker is fetching. */
SERRY_API int serry_weights_wait(serry_weights weights, int64_t timeout, serry_error *error);

typedef struct serry_weights_status {
  uint32_t size;
  uint32_t fetching;
  uint64_t current, staged; /* versions, or 0 */
  uint64_t vote; /* stands for the version that this worker would have after a switch; from 1 to INT64_MAX */
  uint64_t done_bytes, total_bytes, received_bytes; /* of the fetch; with deltas, fewer are received than done */
} serry_weights_status;

SERRY_API int serry_weights_poll(serry_weights weights, serry_weights_status *status, serry_error *error);

/* serry_weights_switch puts the staged version into a worker's tensors. The ranks of an instance exchange their votes between the same
 * two steps, with 0 for a lost rank. If the votes differ, all get SERRY_ERR_FAILED and keep their version. */
SERRY_API int serry_weights_switch(serry_weights weights, uint64_t vote, const uint64_t *votes, uint32_t count, serry_error *error);

/* serry_weights_read copies a slice of a worker's current version. */
SERRY_API int serry_weights_read(serry_weights weights, uint32_t slice, void *data, uint64_t bytes, serry_error *error);

/* serry_weights_describe gives a worker's {"peers": [address], "run", "slices": [{"name", "type", "shape", "start", "extent"}]} as
 * JSON, without a final 0. It copies at most *bytes, and sets *bytes to the whole length. The versions of one run of a trainer have the
 * same number in run. It is 0 for a worker without a version. */
SERRY_API int serry_weights_describe(serry_weights weights, char *text, uint64_t *bytes, serry_error *error);

#ifdef __cplusplus
}
#endif

#endif
