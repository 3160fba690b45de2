/* serry_ep_combine.h: a combine with its own width, type, mask and bias. The conventions of serry.h apply. */
#ifndef SERRY_EP_COMBINE_H
#define SERRY_EP_COMBINE_H

#include "serry.h"

#ifdef __cplusplus
extern "C" {
#endif

typedef struct serry_ep_combine_options {
  uint32_t size;
  uint32_t dtype, hidden; /* of the results and their sums, equal on all ranks; 0: as in the config */
  uint32_t copy; /* 1: y is copied even if it is the step's own memory, so the caller may write to it after serry_ep_combine */
  const uint8_t *skip; /* [tokens][top_k] in host memory, or NULL: not 0 for a choice to leave out. Not with SERRY_EP_PER_RANK */
  const void *bias[2]; /* [tokens][hidden] or NULL: rows with which the sums start. They are read until serry_ep_result returns */
  /* On a GPU, or NULL: the y that serry_ep_result will get. It may be written at any time after serry_ep_combine, also if the step
   * fails, which saves a copy and a wait. It must not overlap a bias. */
  void *sums;
  uint32_t mark, reserved; /* 1: sets serry_ep_output.marked on all ranks, for example because the step will have a backward pass */
  /* 1: y of serry_ep_result (and sums) is [tokens][top_k][hidden], and gets each choice's result without its weight, or zeros if it has
   * none. Not with a bias, nor with SERRY_EP_PER_RANK */
  uint64_t unsummed;
} serry_ep_combine_options;

/* serry_ep_prepare_combine sets the options of one combine, after serry_ep_receive and before serry_ep_output_rows. It needs serry_ep_new. */
SERRY_API int serry_ep_prepare_combine(serry_ep_step step, const serry_ep_combine_options *options, serry_error *error);

#ifdef __cplusplus
}
#endif

#endif
