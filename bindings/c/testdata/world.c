/* world.c: ranks as threads of one process, which meet in a store of the program's own: world NAME. */
#include "rank.h"

#include <pthread.h>
#include <stdatomic.h>
#include <unistd.h>

/* ---- a store in memory ---- */

typedef struct entry {
  char key[256];
  unsigned char value[4096];
  size_t bytes;
} entry;

static entry entries[256];
static int entry_count;
static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static atomic_int calls;

static entry *find(const char *key) {
  calls++;
  for (int i = 0; i < entry_count; i++)
    if (strcmp(entries[i].key, key) == 0) return &entries[i];
  return NULL;
}

static void put(entry *e, const char *key, const void *value, size_t bytes) {
  if (!e) e = &entries[entry_count++];
  if (entry_count > 256 || strlen(key) >= sizeof e->key || bytes > sizeof e->value) abort();
  strcpy(e->key, key);
  if (bytes) memcpy(e->value, value, bytes);
  e->bytes = bytes;
}

typedef void (*giver)(void *to, const void *value, size_t bytes);

static int store_get(void *arg, const char *key, int64_t timeout, giver give, void *to, char *why) {
  (void)arg, (void)timeout, (void)why;
  pthread_mutex_lock(&lock);
  const entry *e = find(key);
  if (e) give(to, e->value, e->bytes);
  pthread_mutex_unlock(&lock);
  return e ? SERRY_OK : SERRY_ERR_TIMEOUT;
}

static int store_set(void *arg, const char *key, const void *value, size_t bytes, char *why) {
  (void)arg, (void)why;
  pthread_mutex_lock(&lock);
  put(find(key), key, value, bytes);
  pthread_mutex_unlock(&lock);
  return SERRY_OK;
}

static int store_compare_set(void *arg, const char *key, const void *expected, size_t expected_bytes, const void *desired,
                             size_t desired_bytes, giver give, void *to, char *why) {
  (void)arg, (void)why;
  pthread_mutex_lock(&lock);
  entry *e = find(key);
  if (e ? e->bytes == expected_bytes && memcmp(e->value, expected, expected_bytes) == 0 : expected_bytes == 0)
    put(e, key, desired, desired_bytes);
  if ((e = find(key))) give(to, e->value, e->bytes);
  pthread_mutex_unlock(&lock);
  return SERRY_OK;
}

static int store_add(void *arg, const char *key, int64_t delta, int64_t *sum, char *why) {
  (void)arg, (void)why;
  char text[32];
  pthread_mutex_lock(&lock);
  const entry *e = find(key);
  *sum = delta;
  if (e) memcpy(text, e->value, e->bytes), text[e->bytes] = 0, *sum += atoll(text);
  put(find(key), key, text, (size_t)snprintf(text, sizeof text, "%lld", (long long)*sum));
  pthread_mutex_unlock(&lock);
  return SERRY_OK;
}

static const serry_store store = {.size = sizeof store, .get = store_get, .set = store_set, .compare_set = store_compare_set, .add = store_add};

/* ---- ranks ---- */

static serry_config config_of(int rank, int ranks, uint32_t mode) {
  serry_config c = SERRY_INIT(serry_config);
  c.rank = rank, c.ranks = ranks, c.mode = mode, c.store = &store, c.via = "127.0.0.1:1";
  c.slot_bytes = 64 << 10, c.arena_bytes = 16 << 20, c.timeout = INT64_C(20000000000);
  return c;
}

static serry_group enter(int rank, int ranks, uint32_t mode) {
  const serry_config c = config_of(rank, ranks, mode);
  serry_group world;
  OK(serry_join(&c, 0, &world, NULL, &error));
  return world;
}

static int all_sum(serry_group group, float x, float *sum_, serry_result *result, serry_error *e) {
  serry_buffer one = {&x, sizeof x};
  const serry_call call = sum(&one);
  const int code = serry_run(group, &call, result, e);
  *sum_ = x;
  return code;
}

static pthread_barrier_t together;

/* all runs f on so many threads, one for each rank. */
static void all(int ranks, void *(*f)(void *rank)) {
  pthread_t threads[8];
  pthread_barrier_init(&together, NULL, (unsigned)ranks);
  for (intptr_t i = 0; i < ranks; i++) EXPECT(pthread_create(&threads[i], NULL, f, (void *)i) == 0);
  for (int i = 0; i < ranks; i++) pthread_join(threads[i], NULL);
}

/* ---- a loss is raised, a replacement comes ---- */

static char invitation[4096];

static void attach(void *arg, void (*give)(void *to, const void *bytes, size_t n), void *to) { give(to, arg, strlen(arg)); }
static void attach_nothing(void *arg, void (*give)(void *to, const void *bytes, size_t n), void *to) { ++*(int *)arg, (void)give, (void)to; }

static void replacement(void) {
  serry_config c = config_of(2, 0, SERRY_DEFAULT_MODE);
  c.store = NULL, c.peers = invitation, c.rejoin = 1;
  serry_group world, groups[4];
  serry_joined joined = SERRY_INIT(serry_joined);
  OK(serry_join(&c, 0, &world, &joined, &error));
  char with[16] = "";
  EXPECT(joined.replacement && joined.attach_bytes == 5 && serry_attached(world, with, sizeof with) == 5 && strcmp(with, "hello") == 0);
  uint32_t count;
  OK(serry_groups(world, groups, 4, &count, &error));
  EXPECT(count == 2 && groups[0] == world && about(groups[1]).ranks == 2 && about(groups[1]).rank == 1);
  EXPECT(about(world).incarnation == 2 && about(world).mode == SERRY_RAISE && about(world).ranks == 3);
  uint32_t came;
  OK(serry_boundary(world, NULL, NULL, 0, NULL, &came, &error)); /* the one at which it entered */
  EXPECT(came == 1 && about(world).joined[0] == 4 && about(groups[1]).joined[0] == 2);
  float x;
  OK(all_sum(world, 1, &x, NULL, &error));
  EXPECT(x == 3);
  OK(all_sum(groups[1], 1, &x, NULL, &error));
  EXPECT(x == 2);
  OK(serry_leave(world, 0, &error));
}

static void *losing(void *arg) {
  const int rank = (int)(intptr_t)arg;
  serry_error e = SERRY_INIT(serry_error);
  serry_group world = enter(rank, 3, SERRY_RAISE), group;
  int32_t mirror[3] = {7, 7, 7};
  OK(serry_mirror(world, mirror, 3, &e));
  EXPECT(mirror[0] == 1 && mirror[1] == 1 && mirror[2] == 1);
  const int32_t some[] = {2, 0};
  serry_group_config gc = SERRY_INIT(serry_group_config);
  gc.manual_resume = 1;
  OK(serry_group_new(world, some, 2, &gc, &group, &e));
  EXPECT((group != 0) == (rank != 1));
  if (group) EXPECT(about(group).mode == SERRY_RAISE && about(group).rank == rank / 2 && about(group).id != about(world).id);
  float x;
  OK(all_sum(world, 1, &x, NULL, &e));
  serry_group named;
  gc.name = "pair", gc.manual_resume = 0;
  for (int i = 0; i < 2 && rank != 1; i++) { /* rank 1 knows nothing of it */
    OK(serry_group_new(world, some, 2, &gc, &named, &e));
    OK(all_sum(named, 1, &x, NULL, &e));
    EXPECT(x == 2 && about(named).ranks == 2);
    OK(serry_close(named, &e));
  }
  pthread_barrier_wait(&together);
  if (rank == 2) { /* without a word */
    OK(serry_close(world, &e));
    EXPECT(serry_group_info(group, &(serry_info)SERRY_INIT(serry_info), &e) == SERRY_ERR_HANDLE);
    pthread_barrier_wait(&together); /* there is an invitation */
    replacement();
    return NULL;
  }
  EXPECT(all_sum(world, 1, &x, NULL, &e) == SERRY_ERR_RANK_LOST && e.code == SERRY_ERR_RANK_LOST);
  EXPECT(e.lost[0] == 4 && e.peer == 2 && e.rank == rank && e.op == SERRY_OP_ALL_REDUCE && strstr(e.text, "lost rank 2"));
  EXPECT(mirror[0] == 1 && mirror[1] == 1 && mirror[2] == 0);
  serry_result result = SERRY_INIT(serry_result);
  OK(all_sum(world, 1, &x, &result, &e));
  EXPECT(x == 2 && result.active[0] == 3 && result.epoch == e.epoch);
  if (group) { /* goes on only when it is told to */
    for (int i = 0; i < 2; i++) EXPECT(all_sum(group, 1, &x, NULL, &e) == SERRY_ERR_RANK_LOST && e.lost[0] == 2);
    OK(serry_resume(group, &result, &e));
    EXPECT(result.active[0] == 1);
    OK(all_sum(group, 1, &x, NULL, &e));
    EXPECT(x == 1);
    EXPECT(serry_invite(world, NULL, 0, &e) > 1);
    EXPECT(serry_invite(world, invitation, sizeof invitation, &e) <= sizeof invitation);
  }
  pthread_barrier_wait(&together);
  uint32_t came = 0;
  uint64_t waits[SERRY_MAX_RANKS / 64] = {0}, passed = 0;
  for (const double end = seconds() + 20; !waits[0]; usleep(1000)) {
    OK(serry_waiting(world, waits, &e));
    EXPECT(seconds() < end && waits[0] <= 4);
  }
  int failed = 0;
  for (int i = 0; i < 2000 && !came; i++) {
    if (rank == 0 && !failed) { /* then nobody enters, and the next one is the same */
      const int code = serry_boundary(world, attach_nothing, &failed, 0, &passed, &came, &e);
      EXPECT(failed ? code == SERRY_ERR_ARGUMENT && strstr(e.text, "attach") : code == SERRY_OK);
      EXPECT(!came && about(world).active[0] == 3);
      if (!failed) continue;
    }
    OK(serry_boundary(world, attach, "hello", 0, &passed, &came, &e));
    EXPECT(passed == (uint64_t)i + 1 && (about(world).joined[0] == 4) == (came == 1));
    if (!came) usleep(1000);
  }
  EXPECT(came == 1);
  OK(all_sum(world, 1, &x, &result, &e));
  EXPECT(x == 3 && result.active[0] == 7 && mirror[2] == 1);
  if (group) OK(all_sum(group, 1, &x, NULL, &e));
  serry_event event = SERRY_INIT(serry_event);
  OK(serry_next_event(world, 0, &event, &e));
  EXPECT(event.lost[0] == 4 && event.active[0] == 3 && event.epoch == 2 && event.why[0] && event.time > 0);
  OK(serry_next_event(world, 0, &event, &e));
  EXPECT(event.joined[0] == 4 && event.active[0] == 7);
  char status[1 << 16];
  const size_t n = serry_status(world, status, sizeof status, &e);
  EXPECT(n > 100 && n <= sizeof status && status[n - 1] == 0 && status[0] == '[' && strlen(status) == n - 1);
  OK(serry_leave(world, 0, &e));
  return NULL;
}

static void losses(void) {
  all(3, losing);
  EXPECT(calls > 0);
}

/* ---- expert parallelism ---- */

static void *routing(void *arg) {
  enum { Experts = 4, TopK = 2, Hidden = 3, Tokens = 2 };
  const int rank = (int)(intptr_t)arg;
  serry_error e = SERRY_INIT(serry_error);
  serry_group world = enter(rank, 2, SERRY_RAISE), group;
  serry_ep_config c = SERRY_INIT(serry_ep_config);
  c.experts = Experts, c.top_k = TopK, c.hidden = Hidden, c.max_tokens = 16, c.replicas = 1;
  serry_group_config gc = SERRY_INIT(serry_group_config);
  gc.pairs = 1, gc.slot_bytes = serry_ep_slot_bytes(&c, 2);
  EXPECT(gc.slot_bytes > 0);
  const int32_t both[] = {0, 1};
  OK(serry_group_new(world, both, 2, &gc, &group, &e));
  serry_ep ep;
  OK(serry_ep_open(group, &c, &ep, &e));
  for (int round = 0; round < 3; round++) { /* expert i multiplies by i + 1 */
    const float x[Tokens][Hidden] = {{1, 2, 3}, {10, 20, 30}}, weights[Tokens][TopK] = {{0.5f, 0.5f}, {0.25f, 0.75f}};
    const int32_t experts[Tokens][TopK] = {{0, 3}, {1, 2}};
    serry_ep_batch batch = SERRY_INIT(serry_ep_batch);
    batch.tokens = Tokens, batch.x = x, batch.experts = &experts[0][0], batch.weights = &weights[0][0];
    serry_ep_step step;
    OK(serry_ep_dispatch(ep, &batch, &step, &e));
    serry_ep_rows rows = SERRY_INIT(serry_ep_rows);
    OK(serry_ep_receive(step, &rows, &e));
    EXPECT(rows.rows == 4 && rows.block_count == (round < 2 ? 2 : 4));
    float y[4][Hidden];
    const float *in = rows.x;
    for (uint32_t b = 0; b < rows.block_count; b++)
      for (int64_t i = rows.blocks[b].first; i < rows.blocks[b].first + rows.blocks[b].rows; i++) {
        EXPECT(rows.expert[i] == rows.blocks[b].expert && rows.source[i] >= 0 && rows.source[i] < 2 && rows.token[i] < Tokens);
        for (int h = 0; h < Hidden; h++) y[i][h] = in[i * Hidden + h] * (float)(rows.expert[i] + 1);
      }
    OK(serry_ep_combine(step, y, &e));
    float out[Tokens][Hidden], mass[Tokens];
    uint8_t missing[Tokens];
    serry_ep_output output = SERRY_INIT(serry_ep_output);
    output.y = out, output.missing = missing, output.lost_mass = mass;
    serry_result result = SERRY_INIT(serry_result);
    OK(serry_ep_result(step, &output, &result, &e));
    EXPECT(out[0][0] == 2.5f && out[0][2] == 7.5f && out[1][0] == 27.5f && out[1][2] == 82.5f && !missing[0] && mass[1] == 0);
    EXPECT(result.active[0] == 3 && result.sequence > 0);
    serry_ep_release(step);
    EXPECT(serry_ep_receive(step, &rows, &e) == SERRY_ERR_HANDLE);
    if (round == 1) { /* from now on both have all */
      const int32_t everywhere[] = {0, 1, 2, 3, 0, 1, 2, 3};
      OK(serry_ep_place(ep, everywhere, 8, &e));
    }
  }
  /* What one rank does wrong fails the step on all, and only that. */
  const float x[Hidden] = {0}, weights[TopK] = {0};
  const int32_t experts[TopK] = {0, rank == 0 ? 99 : 1};
  serry_ep_batch batch = SERRY_INIT(serry_ep_batch);
  batch.tokens = 1, batch.x = x, batch.experts = experts, batch.weights = weights;
  serry_ep_step step;
  OK(serry_ep_dispatch(ep, &batch, &step, &e));
  serry_ep_rows rows = SERRY_INIT(serry_ep_rows);
  EXPECT(serry_ep_receive(step, &rows, &e) == SERRY_ERR_STEP && e.peer == 0 && strstr(e.text, "invalid expert"));
  serry_ep_release(step);
  OK(serry_ep_close(ep, &e));
  OK(serry_close(group, &e));
  OK(serry_leave(world, 0, &e));
  return NULL;
}

static void experts(void) { all(2, routing); }

/* ---- and a rank is lost in it ---- */

/* once does a step with one token, whose expert doubles it. */
static int once(serry_ep ep, float x, float *y, serry_error *e) {
  const int32_t expert = 2;
  const float weight = 1;
  serry_ep_batch batch = SERRY_INIT(serry_ep_batch);
  batch.tokens = 1, batch.x = &x, batch.experts = &expert, batch.weights = &weight;
  serry_ep_step step;
  int code = serry_ep_dispatch(ep, &batch, &step, e);
  if (code) return code;
  serry_ep_rows rows = SERRY_INIT(serry_ep_rows);
  if ((code = serry_ep_receive(step, &rows, e)) == SERRY_OK) {
    float back[8];
    for (uint32_t i = 0; i < rows.rows; i++) back[i] = 2 * ((const float *)rows.x)[i];
    serry_ep_output output = SERRY_INIT(serry_ep_output);
    output.y = y;
    if ((code = serry_ep_combine(step, back, e)) == SERRY_OK) code = serry_ep_result(step, &output, NULL, e);
  }
  serry_ep_release(step);
  return code;
}

static void *rerouting(void *arg) {
  const int rank = (int)(intptr_t)arg;
  serry_error e = SERRY_INIT(serry_error);
  serry_group world = enter(rank, 3, SERRY_RAISE), group;
  serry_ep_config c = SERRY_INIT(serry_ep_config);
  c.experts = 3, c.top_k = c.hidden = 1, c.max_tokens = 4, c.replicas = 2; /* expert 2 is at home on rank 2 */
  serry_group_config gc = SERRY_INIT(serry_group_config);
  gc.pairs = 1, gc.slot_bytes = serry_ep_slot_bytes(&c, 3);
  const int32_t ranks[] = {0, 1, 2};
  OK(serry_group_new(world, ranks, 3, &gc, &group, &e));
  serry_ep ep;
  OK(serry_ep_open(group, &c, &ep, &e));
  float y = 0;
  OK(once(ep, (float)rank, &y, &e));
  EXPECT(y == 2 * (float)rank);
  if (rank == 2) {
    OK(serry_close(world, &e));
    return NULL;
  }
  EXPECT(once(ep, 21, &y, &e) == SERRY_ERR_RANK_LOST && e.lost[0] == 4);
  OK(once(ep, 21, &y, &e));
  EXPECT(y == 42);
  OK(serry_leave(world, 0, &e));
  return NULL;
}

static void reroutes(void) { all(3, rerouting); }

/* ---- a layer on the world itself, which goes on without a lost rank ---- */

static void *continuing(void *arg) {
  enum { Hidden = 128, TopK = 2 };
  const int rank = (int)(intptr_t)arg;
  serry_error e = SERRY_INIT(serry_error);
  serry_group world = enter(rank, 3, SERRY_CONTINUE);
  serry_ep_config c = SERRY_INIT(serry_ep_config);
  c.experts = 3, c.top_k = TopK, c.hidden = Hidden, c.max_tokens = 4, c.extra_bytes[0] = sizeof rank;
  c.policy = SERRY_EP_CONTINUE, c.layout = SERRY_EP_PADDED, c.fp8 = SERRY_EP_FP8;
  serry_ep padded, per_rank;
  OK(serry_ep_new(world, &c, &padded, &e));
  c.layout = SERRY_EP_PER_RANK, c.fp8 = 0;
  OK(serry_ep_new(world, &c, &per_rank, &e));

  float x[Hidden], out[Hidden], *y;
  for (int h = 0; h < Hidden; h++) x[h] = 896; /* 448 with the scale 2 */
  const int32_t experts[TopK] = {0, 2};
  const float weights[TopK] = {0.25f, 0.5f};
  int32_t missing[TopK];
  serry_ep_batch batch = SERRY_INIT(serry_ep_batch);
  batch.tokens = 1, batch.x = x, batch.experts = experts, batch.weights = weights, batch.extra[0] = &rank;
  serry_ep_rows rows = SERRY_INIT(serry_ep_rows);
  serry_ep_output output = SERRY_INIT(serry_ep_output);
  output.y = out, output.missing_experts = missing;
  serry_ep_step step;
  for (int round = 0; round < 2; round++) { /* the second time by the routing of the first */
    OK(serry_ep_dispatch(per_rank, &batch, &step, &e));
    OK(serry_ep_receive(step, &rows, &e));
    EXPECT(rows.rows == (rank == 1 ? 0u : 3u) && rows.local_experts == 1 && rows.counts[0] == (int)rows.rows);
    OK(serry_ep_output_rows(step, (void **)&y, &e));
    for (uint32_t i = 0; i < rows.rows; i++) {
      EXPECT(((const int *)rows.extra[0])[i] == (int)i && rows.top_k_experts[i * TopK + rank / 2] == 0);
      for (int h = 0; h < Hidden; h++) y[i * Hidden + h] = rows.top_k_weights[i * TopK + rank / 2] * ((const float *)rows.x)[i * Hidden + h];
    }
    if (round == 0) OK(serry_ep_keep_routing(step, &batch.routing, &e));
    OK(serry_ep_combine(step, y, &e));
    OK(serry_ep_result(step, &output, NULL, &e));
    EXPECT(out[Hidden - 1] == 672 && missing[0] == -1 && missing[1] == -1);
    serry_ep_release(step);
    batch.experts = NULL, batch.weights = NULL;
  }
  serry_ep_free_routing(batch.routing);
  EXPECT(serry_ep_dispatch(per_rank, &batch, &step, &e) == SERRY_ERR_HANDLE);
  OK(serry_ep_close(per_rank, &e));

  batch.routing = 0, batch.experts = experts;
  OK(serry_ep_dispatch(padded, &batch, &step, &e));
  OK(serry_ep_receive(step, &rows, &e));
  EXPECT(rows.rows == 12 && rows.blocks[0].rows == (rank == 1 ? 0 : 3));
  if (rank == 2) {
    OK(serry_close(world, &e));
    return NULL;
  }
  OK(serry_ep_output_rows(step, (void **)&y, &e));
  for (int i = 0; i < rows.blocks[0].rows * Hidden; i++) {
    EXPECT(((const uint8_t *)rows.x)[i] == 0x7e);
    y[i] = 448 * rows.scales[i / Hidden];
  }
  OK(serry_ep_combine_weighted(step, y, weights, &e));
  serry_result result = SERRY_INIT(serry_result);
  OK(serry_ep_result(step, &output, &result, &e));
  EXPECT(out[0] == 224 && missing[0] == -1 && missing[1] == 2 && result.active[0] == 3);
  serry_ep_release(step);
  OK(serry_ep_close(padded, &e));
  OK(serry_leave(world, 0, &e));
  return NULL;
}

int main(int argc, char **argv) {
  if (argc == 2 && strcmp(argv[1], "losses") == 0) return losses(), 0;
  if (argc == 2 && strcmp(argv[1], "experts") == 0) return experts(), 0;
  if (argc == 2 && strcmp(argv[1], "reroutes") == 0) return reroutes(), 0;
  if (argc == 2 && strcmp(argv[1], "continues") == 0) return all(3, continuing), 0;
  return fprintf(stderr, "usage: world NAME\n"), 2;
}
