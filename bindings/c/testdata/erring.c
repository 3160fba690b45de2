/* erring.c: rank 2 of three is in another layer, is interrupted, or makes another call. */
#include "rank.h"
#include "serry_failures.h"

#include <unistd.h>

static serry_group world;
static serry_ep ep;
static int rank;
static serry_result result = SERRY_INIT(serry_result);

/* step sends one token to an expert, and fails the step if why is not NULL. */
static int step(uint64_t layer, int32_t expert, const char *why) {
  float x = 3, weight = 1, y = 0;
  serry_ep_batch batch = SERRY_INIT(serry_ep_batch);
  batch.tokens = 1, batch.x = &x, batch.experts = &expert, batch.weights = &weight, batch.layer = layer;
  serry_ep_output output = {.size = sizeof output, .y = &y};
  int code;
  do {
    serry_ep_step s = 0;
    serry_ep_rows rows = SERRY_INIT(serry_ep_rows);
    code = serry_ep_dispatch(ep, &batch, &s, &error);
    if (!code) code = serry_ep_receive(s, &rows, &error);
    if (!code) code = why ? serry_ep_fail(s, why, &error) : serry_ep_combine(s, rows.x, &error);
    if (!code) code = serry_ep_result(s, &output, &result, &error);
    serry_ep_release(s);
  } while (code == SERRY_ERR_RANK_LOST);
  EXPECT(code || y == x);
  return code;
}

static void layers(void) {
  OK(step(0, 0, NULL));
  OK(step(65535, 0, NULL));
  EXPECT(step(UINT64_MAX, 0, NULL) == SERRY_ERR_STEP);
  EXPECT(step(1 + rank, 0, NULL) == SERRY_ERR_MISMATCH);
  EXPECT(error.reason == SERRY_REASON_MISMATCH && !strcmp(error.field, "Layer"));
  EXPECT(step(1, 1 + rank, NULL) == SERRY_ERR_STEP);
  EXPECT(error.reason == SERRY_REASON_INVALID_EXPERT && error.peer == 2 && !error.field[0]);
  EXPECT(step(1, 0, "broken") == SERRY_ERR_STEP);
  EXPECT(error.reason == SERRY_REASON_FAILED && error.on_all_ranks);
  EXPECT(step(1, 0, rank ? "broken" : NULL) == SERRY_ERR_STEP);
  EXPECT(error.reason == SERRY_REASON_FAILED && !error.on_all_ranks);

  error.size = offsetof(serry_error, reason), error.reason = 99; /* as in a program with an older header */
  EXPECT(step(1, 0, "broken") == SERRY_ERR_STEP && error.reason == 99);
  error.size = sizeof error;

  if (rank == 2) {
    REFUSED(step(8, 2, NULL), SERRY_ERR_EVICTED, "layer 7");
    exit(0);
  }
  OK(step(1, 2, NULL));
  EXPECT(result.active[0] == 3);
}

static int interrupt(void) { return 1; }

/* interrupted lets rank 2 wait alone in a step or a subgroup. The others come when it has left. */
static void interrupted(int in_step) {
  const int32_t all[] = {0, 1, 2};
  serry_group group;
  OK(serry_group_new(world, all, 3, NULL, &group, &error));
  const serry_call barrier = {.size = sizeof barrier, .op = SERRY_OP_BARRIER};
  if (rank == 2) serry_set_interrupt(interrupt);
  while (rank != 2 && about(world).active[0] != 3) usleep(1000);
  const int code = in_step ? step(1, 2, NULL) : serry_run(group, &barrier, &result, &error);
  serry_set_interrupt(NULL);
  EXPECT(rank == 2 ? code == SERRY_ERR_INTERRUPTED : code == SERRY_OK && result.active[0] == 3);
}

static void mismatch(void) {
  float x[2] = {1, 1};
  serry_buffer buffer = {x, rank == 2 ? 8 : 4};
  const serry_call call = sum(&buffer);
  EXPECT(serry_run(world, &call, NULL, &error) == SERRY_ERR_MISMATCH);
  EXPECT(error.reason == SERRY_REASON_NONE);
}

int main(int argc, char **argv) {
  EXPECT(argc == 2);
  world = join();
  rank = about(world).rank;
  serry_ep_config config = SERRY_INIT(serry_ep_config);
  config.experts = 3, config.top_k = 1, config.hidden = 1, config.replicas = 2, config.strict = 1;
  OK(serry_ep_new(world, &config, &ep, &error));
  if (!strcmp(argv[1], "layers")) {
    layers();
  } else if (!strcmp(argv[1], "mismatch")) {
    mismatch();
  } else {
    interrupted(!strcmp(argv[1], "step"));
  }
  OK(serry_leave(world, 0, &error));
  return 0;
}
