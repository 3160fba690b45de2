/* lanes.h: what serry.ep calls for steps in kernels. It is private, and may change in any release. The Go package
 * internal/lanes describes the calls. */
#ifndef SERRY_LANES_H
#define SERRY_LANES_H

#include "serry.h"

/* The object of each call is a buffer, unless it says otherwise. Its arguments, and then its results, are in words. */
enum serry_lanes_call {
  SERRY_LANES_WANTED, /* no object; gives SERRY_EP_KERNELS */
  SERRY_LANES_NEW, /* no object; GPU, rank, ranks, bytes; gives a buffer */
  SERRY_LANES_CARD, /* fills data, and gives the length */
  SERRY_LANES_MAP, /* data is a card */
  SERRY_LANES_FITS, /* data is a serry_lanes_step */
  SERRY_LANES_OUTGROWN, /* gives the answer; data is a serry_lanes_step */
  SERRY_LANES_CAN_GROW, /* mask; gives the answer */
  SERRY_LANES_GROW, /* data is a serry_lanes_step */
  SERRY_LANES_GROW_LIKE, /* data is a card; gives whether the buffer has ever grown */
  SERRY_LANES_RUN, /* stream, lane, phase, whether the stream is capturing; data is a serry_lanes_step */
  SERRY_LANES_MASK, /* stream, address */
  SERRY_LANES_SET_MASKED, /* masked ranks, lost ranks */
  SERRY_LANES_SKIP, /* ranks */
  SERRY_LANES_CHECK,
  SERRY_LANES_FAIL, /* data is the reason */
  SERRY_LANES_DRAIN,
  SERRY_LANES_RESET, /* gives whether steps were abandoned */
  SERRY_LANES_SESSION, /* mask */
  SERRY_LANES_ROUTE, /* a link or 0, whether its subsets count, whether ranks meet instead */
  SERRY_LANES_KNOW, /* epoch, present, gone */
  SERRY_LANES_INVITE, /* ranks, a serry_store, nanoseconds, nanoseconds of a join; data is serry_config.via */
  SERRY_LANES_MISSING, /* gives ranks */
  SERRY_LANES_RETIRE, /* ranks */
  SERRY_LANES_MAP_MEMBERS, /* a link */
  SERRY_LANES_CLOSE,
  SERRY_LANES_LINK, /* of a serry_group; buffer, members, whether it may grow; gives a link, and whether it spans hosts */
  SERRY_LANES_SET_TIMEOUT, /* of a link; nanoseconds */
  SERRY_LANES_AGREED, /* of a link; gives epoch, ranks, and whether it is refused */
  SERRY_LANES_UNLINK, /* of a link */
};

/* The Go type kernels.Phase. */
enum serry_lanes_phase {
  SERRY_LANES_DISPATCH,
  SERRY_LANES_RECEIVE,
  SERRY_LANES_COMBINE,
  SERRY_LANES_SUM,
  SERRY_LANES_WHOLE_DISPATCH,
  SERRY_LANES_WHOLE_COMBINE,
};

/* The Go type kernels.Step. */
typedef struct serry_lanes_step {
  void *x, *ids, *weights, *out, *scales, *counts, *stats, *sources, *ranges, *outcome, *active;
  int64_t timeout;
  uint64_t layer;
  uint32_t ranks, tokens, max_tokens, top_k, id_columns, local_experts, hidden, fp8, column_major, stats_size;
} serry_lanes_step;

/* words has four elements. */
SERRY_API int serry_lanes(int call, uint64_t object, uint64_t *words, void *data, size_t bytes, serry_error *error);

#endif
