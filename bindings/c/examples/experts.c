/* experts.c: a mixture-of-experts worker.
 *
 *     cc -o experts experts.c libserry.so.0
 *     serry run -n 4 --max-restarts 3 -- ./experts
 *
 * kill -9 one of the pids that it prints. The others repeat the step and restore the lost replicas.
 * A replacement then fetches its experts from them while they serve.
 * After SIGTERM, a rank hands its experts over and exits with 0. */
#define _XOPEN_SOURCE 700
#include <poll.h>
#include <serry_elastic.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

enum { EXPERTS = 12, SLOTS = 9, HIDDEN = 4 };

static serry_error error = SERRY_INIT(serry_error);
static float weights[SLOTS]; /* expert e has one weight, and multiplies its rows by e + 1 */
static int32_t slot_of[EXPERTS];

static void check(int code) {
  if (code == SERRY_OK) return;
  fprintf(stderr, "%s\n", error.text);
  exit(1);
}

static volatile sig_atomic_t stopping;

static void stop(int number) {
  (void)number;
  stopping = 1;
}

/* Returns whether this rank can leave. While the others lack the room, it goes on serving. */
static int drained(serry_elastic elastic) {
  static int warned;
  uint32_t done = 0;
  if (serry_elastic_drain(elastic, &done, &error) != SERRY_OK && !warned) {
    fprintf(stderr, "%s\n", error.text);
    warned = 1;
  }
  return done;
}

/* Sends one token to two experts, and returns the number of ranks that took part. */
static int step(serry_ep layer) {
  float token[HIDDEN] = {1, 2, 3, 4}, gates[2] = {1, 1}, sum[HIDDEN];
  int32_t chosen[2] = {rand() % EXPERTS, rand() % EXPERTS};
  serry_ep_batch batch = {.size = sizeof batch, .tokens = 1, .x = token, .experts = chosen, .weights = gates};
  serry_ep_output output = {.size = sizeof output, .y = sum};
  serry_result result = SERRY_INIT(serry_result);
  int code;
  do {
    serry_ep_step s;
    serry_ep_rows rows = SERRY_INIT(serry_ep_rows);
    void *y;
    check(serry_ep_dispatch(layer, &batch, &s, &error));
    check(serry_ep_receive(s, &rows, &error));
    check(serry_ep_output_rows(s, &y, &error));
    for (uint32_t i = 0; i < rows.rows * HIDDEN; i++) {
      ((float *)y)[i] = weights[slot_of[rows.expert[i / HIDDEN]]] * ((const float *)rows.x)[i];
    }
    check(serry_ep_combine(s, y, &error));
    code = serry_ep_result(s, &output, &result, &error);
    serry_ep_release(s);
  } while (code == SERRY_ERR_RANK_LOST);
  check(code);
  if (sum[0] != chosen[0] + chosen[1] + 2) abort();
  return __builtin_popcountll(result.active[0]);
}

int main(void) {
  serry_config config = SERRY_INIT(serry_config);
  serry_joined joined = SERRY_INIT(serry_joined);
  serry_group world;
  check(serry_join(&config, 0, &world, &joined, &error));
  /* Without SA_ONSTACK, the handler could overflow a goroutine's stack and corrupt memory. */
  sigaction(SIGTERM, &(struct sigaction){.sa_handler = stop, .sa_flags = SA_ONSTACK | SA_RESTART}, NULL);

  serry_ep_config shape = SERRY_INIT(serry_ep_config);
  shape.experts = EXPERTS, shape.top_k = 2, shape.hidden = HIDDEN, shape.replicas = 2, shape.strict = 1;
  serry_ep original, layer = 0;
  check(serry_ep_new(world, &shape, &original, &error));

  int32_t loaded[EXPERTS];
  serry_ep_info info = SERRY_INIT(serry_ep_info);
  if (!joined.replacement) { /* a replacement loads nothing, and skips opening collectives */
    check(serry_ep_describe(original, &info, loaded, EXPERTS, &error));
    for (uint32_t i = 0; i < info.local_experts && i < SLOTS; i++) weights[i] = loaded[i] + 1;
    serry_call barrier = {.size = sizeof barrier, .op = SERRY_OP_BARRIER};
    check(serry_run(world, &barrier, NULL, &error));
  }
  serry_elastic_array array = {weights, sizeof weights[0]};
  serry_elastic_config repair = SERRY_INIT(serry_elastic_config);
  repair.layers = 1, repair.experts = EXPERTS, repair.slots = SLOTS, repair.arrays = 1;
  repair.weights = &array, repair.loaded = loaded, repair.loaded_count = info.local_experts;
  repair.avoid_slow_ranks = 1;
  serry_elastic elastic;
  check(serry_elastic_new(original, &repair, &elastic, &error));

  for (;;) {
    check(serry_boundary(world, NULL, NULL, 0, NULL, NULL, &error)); /* replacements enter here */
    serry_elastic_status status = SERRY_INIT(serry_elastic_status);
    check(serry_elastic_sync(elastic, &status, &error)); /* finished copies enter service here */
    if (stopping && drained(elastic)) break;
    if (status.changed) {
      if (layer) check(serry_ep_close(layer, &error));
      check(serry_elastic_derive(elastic, 0, &shape, &layer, &error));
      check(serry_elastic_slots(elastic, 0, slot_of, &error));
      check(serry_ep_describe(layer, &info, NULL, 0, &error));
    }
    int ranks = step(layer);
    if (status.changed) {
      const char *safe = status.survives_rank ? "true" : "false";
      printf("pid %d: %u experts here, ", (int)getpid(), info.local_experts);
      printf("%d ranks, survives a loss: %s\n", ranks, safe);
      fflush(stdout);
    }
    poll(NULL, 0, 10);
  }
  check(serry_leave(world, 0, &error));
  printf("pid %d: drained\n", (int)getpid());
  return 0;
}
