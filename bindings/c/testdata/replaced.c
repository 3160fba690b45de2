/* replaced.c: rank 2 of 3 ends, and joins again as its own replacement. argv[1] is the case. */
#include "rank.h"
#include "serry_elastic.h"

enum { EXPERTS = 3 };

static const serry_ep_config shape = {.size = sizeof shape, .experts = EXPERTS, .top_k = 1, .hidden = 1, .replicas = 2};
static _Thread_local int loads; /* so it counts only the calls on the main thread */
static float weights[EXPERTS];

static int load(void *fails, const char *name, const int32_t *experts, uint32_t count) {
  EXPECT(!strcmp(name, "moe"));
  memset(weights, 0, sizeof weights);
  for (uint32_t i = 0; i < count; i++) weights[experts[i]] = experts[i] + 1;
  loads++;
  return *(int *)fails;
}

/* Sends a token to each expert, and checks the sums. */
static int step(serry_ep ep) {
  float ones[EXPERTS] = {1, 1, 1}, y[3 * EXPERTS], sums[EXPERTS];
  int32_t ids[EXPERTS] = {0, 1, 2};
  serry_ep_batch batch = {.size = sizeof batch, .tokens = EXPERTS, .x = ones, .experts = ids, .weights = ones};
  serry_ep_output output = {.size = sizeof output, .y = sums};
  serry_ep_rows rows = SERRY_INIT(serry_ep_rows);
  serry_ep_step s;
  OK(serry_ep_dispatch(ep, &batch, &s, &error));
  int code = serry_ep_receive(s, &rows, &error);
  for (uint32_t i = 0; i < rows.rows; i++) y[i] = weights[rows.expert[i]];
  if (!code) code = serry_ep_combine(s, y, &error);
  if (!code) code = serry_ep_result(s, &output, NULL, &error);
  serry_ep_release(s);
  for (int e = 0; e < EXPERTS && !code; e++) EXPECT(sums[e] == e + 1);
  return code == SERRY_ERR_RANK_LOST ? step(ep) : code;
}

static void serve_until_replaced(serry_group world, serry_ep ep) {
  for (uint32_t joined = 0; !joined;) {
    OK(step(ep));
    OK(serry_boundary(world, NULL, NULL, 0, NULL, &joined, &error));
  }
}

static void loads_first(void) {
  static int fails;
  serry_config config = {.size = sizeof config, .load_experts = load, .load_arg = &fails};
  serry_group world;
  serry_ep ep;
  OK(serry_join(&config, 0, &world, NULL, &error));
  OK(serry_ep_new(world, &shape, &ep, &error));
  REFUSED(serry_ep_load_experts(ep, NULL, &error), SERRY_ERR_ARGUMENT, "empty");
  OK(serry_ep_load_experts(ep, "moe", &error));
  EXPECT(loads == 1);
  OK(serry_ep_place(ep, (int32_t[]){0, 1, 2, 0, 1, 2, 1, -1, -1}, 9, &error));
  EXPECT(loads == 2);
  if (about(world).rank == 2) {
    OK(serry_leave(world, 0, &error));
    config.rejoin = 1, fails = 7;
    REFUSED(serry_join(&config, 0, &world, NULL, &error), SERRY_ERR_SYSTEM, "returned 7");
    loads = fails = 0;
    OK(serry_join(&config, 0, &world, NULL, &error));
    EXPECT(loads == 1 && weights[1] && !weights[2]);
    OK(serry_ep_new(world, &shape, &ep, &error));
    OK(serry_ep_load_experts(ep, "moe", &error));
    EXPECT(loads == 1);
  } else {
    serve_until_replaced(world, ep);
  }
  OK(step(ep));
  OK(serry_leave(world, 0, &error));
}

static serry_elastic open_repair(serry_group world, serry_ep *ep) {
  static float slots[EXPERTS];
  int32_t loaded[EXPERTS];
  serry_ep_info info = SERRY_INIT(serry_ep_info);
  OK(serry_ep_new(world, &shape, ep, &error));
  OK(serry_ep_describe(*ep, &info, loaded, EXPERTS, &error));
  serry_elastic_array array = {slots, sizeof slots[0]};
  serry_elastic_config c = {.size = sizeof c, .layers = 1, .experts = EXPERTS, .slots = EXPERTS, .arrays = 1};
  c.weights = &array, c.loaded = loaded, c.loaded_count = info.joined ? 0 : info.local_experts;
  serry_elastic elastic;
  OK(serry_elastic_new(*ep, &c, &elastic, &error));
  return elastic;
}

/* The original layer works, also after a loss, until a rank is active that lacks its experts. */
static void original_layer(void) {
  for (int e = 0; e < EXPERTS; e++) weights[e] = e + 1;
  serry_group world = join();
  serry_ep ep, derived;
  serry_elastic elastic = open_repair(world, &ep);
  serry_elastic_status status = SERRY_INIT(serry_elastic_status);
  OK(serry_elastic_sync(elastic, &status, &error));
  OK(step(ep));
  if (about(world).rank == 2) {
    OK(serry_elastic_close(elastic, &error));
    OK(serry_leave(world, 0, &error));
    serry_config config = {.size = sizeof config, .rejoin = 1};
    OK(serry_join(&config, 0, &world, NULL, &error));
    elastic = open_repair(world, &ep);
  } else {
    OK(serry_elastic_sync(elastic, &status, &error));
    serve_until_replaced(world, ep);
  }
  OK(serry_elastic_sync(elastic, &status, &error));
  REFUSED(step(ep), SERRY_ERR_STEP, "serry_elastic_derive");
  OK(serry_elastic_derive(elastic, 0, &shape, &derived, &error));
  OK(step(derived));
  OK(serry_leave(world, 0, &error));
}

static int load_slot(void *slots, uint32_t layer, uint32_t expert, uint32_t slot) {
  ((float *)slots)[slot] = 10 * layer + expert + 1;
  return 0;
}

static serry_elastic open_tight(serry_group world, float *slot) {
  serry_ep ep;
  OK(serry_ep_new(world, &shape, &ep, &error));
  serry_elastic_array array = {slot, sizeof *slot};
  serry_elastic_config c = {.size = sizeof c, .layers = 1, .experts = EXPERTS, .slots = 1, .arrays = 1};
  c.weights = &array, c.load = load_slot, c.load_arg = slot;
  serry_elastic elastic;
  OK(serry_elastic_new(ep, &c, &elastic, &error));
  return elastic;
}

/* Each rank has one slot, and starts empty. Without rank 2 there is no room, and its replacement loads the lost expert. */
static void loads_again(void) {
  static float slot;
  serry_group world = join();
  serry_elastic elastic = open_tight(world, &slot);
  serry_elastic_status status = SERRY_INIT(serry_elastic_status);
  do OK(serry_elastic_sync(elastic, &status, &error));
  while (status.busy);
  EXPECT(!status.missing && !status.no_room && slot);
  const float before = slot;
  if (about(world).rank == 2) {
    OK(serry_elastic_close(elastic, &error));
    OK(serry_leave(world, 0, &error));
    serry_config config = {.size = sizeof config, .rejoin = 1};
    OK(serry_join(&config, 0, &world, NULL, &error));
    slot = 0;
    elastic = open_tight(world, &slot);
  } else {
    OK(serry_elastic_sync(elastic, &status, &error));
    EXPECT(status.missing == 1 && status.no_room);
  }
  do {
    OK(serry_boundary(world, NULL, NULL, 0, NULL, NULL, &error));
    OK(serry_elastic_sync(elastic, &status, &error));
  } while (status.missing);
  EXPECT(slot == before && !status.no_room);
  OK(serry_leave(world, 0, &error));
}

int main(int argc, char **argv) {
  EXPECT(argc == 2);
  if (!strcmp(argv[1], "loads")) {
    loads_first();
  } else if (!strcmp(argv[1], "again")) {
    loads_again();
  } else {
    original_layer();
  }
  return 0;
}
