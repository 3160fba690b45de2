/* steps.h: what the torch adapter calls for dispatch and combine. It is private, and may change in any release.
 *
 * The library keeps the order of a layer's steps, so a program may skip a combine, repeat it, or leave a half unfinished.
 * After an error a step is over, and each of its calls returns that error again. */
#ifndef SERRY_STEPS_H
#define SERRY_STEPS_H

#include "serry_elastic.h"
#include "serry_gpu.h"

#ifdef __cplusplus
extern "C" {
#endif

enum { SERRY_STEP_OVER, SERRY_STEP_SENT, SERRY_STEP_RECEIVED, SERRY_STEP_COMBINING };

/* The program's memory for one step. Any call on the same layer may complete a half of it. So this struct must stay valid
 * until the phase is SERRY_STEP_OVER, and the memory that a half writes until the phase has moved on. */
typedef struct serry_step {
  /* The program sets these. */
  int32_t *counts; /* [local experts] on the host, or NULL */
  void *scales; /* on the host, or NULL: gets the FP8 scales of the rows that arrive in blocks, in another layout */
  uint32_t column_major, ue8m0; /* that layout */
  uint32_t await_readers; /* a combine ends with a short wait for the ranks that read its results in place */

  /* The library sets these. */
  serry_ep_output output; /* a copy of that of the combine */
  serry_ep_step id; /* free it with serry_step_forget */
  uint32_t phase, arrived, has_result, has_lost_rows;
  uint32_t has_readers; /* that wait was too short: the results must still not be written */
  serry_ep_rows rows; /* without what describes each row. On the host, x and scales of blocks are set before they arrive */
  serry_ep_memory memory; /* the program takes it over: it keeps rows.x, or the memory of SERRY_STEPS_RESULTS */
  serry_result result;
} serry_step;

enum serry_steps_verb {
  /* These take a layer. */
  SERRY_STEPS_DISPATCH, /* step, batch, earlier, located, wait */
  SERRY_STEPS_REFUSE_ANY, /* why; the oldest step without a combine fails, or else the others' next dispatch */
  SERRY_STEPS_SKIP_ALL, /* ends the steps that have no combine */
  SERRY_STEPS_FINISH_COMBINES, /* waits for those that have one, and leaves their errors to their own calls */
  SERRY_STEPS_DRAIN, /* ends all steps */

  /* These take a step. */
  SERRY_STEPS_ARRIVE, /* waits for the dispatch */
  SERRY_STEPS_COMPLETE, /* waits for the half that was started last */
  SERRY_STEPS_RESULTS, /* layer; on the host, it sets data to memory for the results */
  SERRY_STEPS_COMBINE, /* layer, combine, wait */
  SERRY_STEPS_REFUSE, /* why; takes the place of a combine */
  SERRY_STEPS_ABANDON, /* why; ends it without a combine, and sets answer if all ranks have given that reason */
  SERRY_STEPS_INTERRUPT, /* gives it up on this rank alone */
  SERRY_STEPS_IDS, /* fills data with the dispatched ids, int32 [tokens][top_k] */
  SERRY_STEPS_ORIGINS, /* fills data with the source, token and choice of each row, int32 [3][rows] */
  SERRY_STEPS_FIRST_ORIGINS, /* the same, but with the rows of ranks that were lost since the first dispatch */
};

typedef struct serry_steps_call {
  uint32_t verb, wait, located, answer;
  serry_ep layer; /* with a step: one with combine_only, in case the step is over and must be dispatched again */
  serry_step *step;
  serry_ep_step earlier; /* not 0: the step whose routing is reused */
  const serry_ep_batch *batch;
  serry_ep_replayed_combine *combine; /* without dispatched */
  const char *why;
  void *data;
  uint64_t started; /* set by each call: how many steps the layers have begun */
} serry_steps_call;

SERRY_API int serry_steps(serry_steps_call *call, serry_error *error);
SERRY_API void serry_step_forget(serry_ep_step step); /* it never waits, and a step that is not over keeps its place */

/* What Python's serving loops need beside steps. */
enum serry_serving_verb {
  SERRY_SERVING_BEGIN_LOAD, /* from a timeout in nanoseconds to a token: no rank is late while this process loads */
  SERRY_SERVING_END_LOAD, /* takes that token, or 0 */
  SERRY_SERVING_COUNT_OUTAGE, /* adds to the number of missing experts that the process shows */
  SERRY_SERVING_ADMIT_IF_QUIET, /* with 1, a boundary admits nobody while the process has operations in flight */
  SERRY_SERVING_RING, /* ends the present or next sleep of all ranks */
  SERRY_SERVING_SLEEP, /* for at most so many nanoseconds; a change of the members ends it too */
  SERRY_SERVING_MIN_RANKS, /* gives the fewest ranks that a drain may leave */
};
SERRY_API int serry_serving(serry_group group, uint32_t verb, int64_t *value, serry_error *error);

/* serry_elastic_planned sets planned [experts] to 1 for the experts of a layer that the present plan gives to this rank. */
SERRY_API int serry_elastic_planned(serry_elastic elastic, uint32_t layer, int32_t *planned, serry_error *error);

#ifdef __cplusplus
}
#endif

#endif
