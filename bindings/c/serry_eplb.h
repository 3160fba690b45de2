/* serry_eplb.h: placement of experts on ranks, from their loads. The conventions of serry.h apply. */
#ifndef SERRY_EPLB_H
#define SERRY_EPLB_H

#include "serry.h"

#ifdef __cplusplus
extern "C" {
#endif

/* COVER first gives every expert a replica on a second rank (a second host if there is one), then balances, and moves few experts.
 * DEEPSEEK is DeepSeek's EPLB, which only balances. */
enum { SERRY_EPLB_COVER = 0, SERRY_EPLB_DEEPSEEK = 1 };

typedef struct serry_eplb_problem {
  uint32_t size;
  uint32_t algorithm;
  uint32_t experts;
  uint32_t places; /* slots of all ranks together; a multiple of ranks */
  uint32_t ranks;
  uint32_t hosts; /* each has consecutive ranks; 0: 1 */
  uint32_t groups; /* DEEPSEEK: groups of experts; 0: 1 */
  uint32_t reserved;
  const double *loads; /* [experts] */
  const int32_t *current; /* COVER: [places], the present placement, or NULL */
  const uint8_t *active; /* COVER: [ranks], 0 for a rank that is lost, or NULL */
  double tolerance; /* COVER: the share of the balance that may be given up to move fewer experts; 0: 0.02 */
} serry_eplb_problem;

/* serry_eplb computes a placement [places] for serry_ep_config or serry_ep_place. Equal problems give equal results on all machines. */
SERRY_API int serry_eplb(const serry_eplb_problem *problem, int32_t *placement, serry_error *error);

#ifdef __cplusplus
}
#endif

#endif
