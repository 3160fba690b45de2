/* serry_failures.h: why a step of experts has failed, and how to give a group up. The conventions of serry.h apply. */
#ifndef SERRY_FAILURES_H
#define SERRY_FAILURES_H

#include "serry.h"

#ifdef __cplusplus
extern "C" {
#endif

/* The values of serry_error.reason, which is equal on all ranks. A later release may add more. */
typedef enum serry_reason {
  SERRY_REASON_NONE = 0, /* the error is not that of a step */
  SERRY_REASON_TOO_MANY_TOKENS = 1, /* a batch exceeds max_tokens */
  SERRY_REASON_INVALID_EXPERT = 2, /* an expert id is out of range */
  SERRY_REASON_SHAPE = 3, /* an input is missing, or has the wrong length */
  SERRY_REASON_UNCOVERED = 4, /* no active rank holds an expert, and the config is strict */
  SERRY_REASON_OVERFLOW = 5, /* a rank has received more rows than it has room for */
  SERRY_REASON_CORRUPT = 6, /* a rank has received malformed data */
  SERRY_REASON_FAILED = 7, /* a rank has called serry_ep_fail */
  SERRY_REASON_RELEASED = 8, /* a rank has released the step before its combine */
  SERRY_REASON_CONFIG = 9, /* a rank's config is invalid */
  SERRY_REASON_MISMATCH = 10, /* the ranks differ in serry_error.field */
  SERRY_REASON_MEMORY = 11, /* a rank has no memory for its rows */
  SERRY_REASON_STALE_ROUTING = 12, /* the ranks or the placement have changed since serry_ep_keep_routing */
  SERRY_REASON_DTYPE = 13, /* the rows have the wrong type */
  SERRY_REASON_INPUT = 14 /* a rank has set serry_ep_batch.invalid */
} serry_reason;

/* serry_give_up treats a group as if a collective had been interrupted in serry_run, for a caller that waits in
 * another way. Its operations end on this rank. serry_set_interrupt says what the other ranks see. */
SERRY_API int serry_give_up(serry_group group, serry_error *error);

#ifdef __cplusplus
}
#endif

#endif
