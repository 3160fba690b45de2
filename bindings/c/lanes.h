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
  SERRY_LANES_FITS, /* data is a kernels.Step */
  SERRY_LANES_RUN, /* stream, lane, phase; data is a kernels.Step */
  SERRY_LANES_MASK, /* stream, address */
  SERRY_LANES_SET_MASKED, /* ranks */
  SERRY_LANES_SKIP, /* ranks */
  SERRY_LANES_CHECK,
  SERRY_LANES_FAIL, /* data is the reason */
  SERRY_LANES_DRAIN,
  SERRY_LANES_RESET, /* gives whether steps were abandoned */
  SERRY_LANES_REQUEST, /* gives lane, number, mask */
  SERRY_LANES_GRANT, /* lane, number, and a link or 0 */
  SERRY_LANES_CLOSE,
  SERRY_LANES_LINK, /* of a serry_group; buffer, members, whether boundaries drain; gives a link, and whether it spans hosts */
  SERRY_LANES_FORM, /* of a link */
  SERRY_LANES_SET_TIMEOUT, /* of a link; nanoseconds */
  SERRY_LANES_AGREED, /* of a link; gives epoch, ranks */
  SERRY_LANES_UNLINK, /* of a link */
};

/* words has four elements. */
SERRY_API int serry_lanes(int call, uint64_t object, uint64_t *words, void *data, size_t bytes, serry_error *error);

#endif
