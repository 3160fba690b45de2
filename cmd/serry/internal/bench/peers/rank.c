#define _GNU_SOURCE
#include "rank.h"

#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <time.h>
#include <unistd.h>

static const char *const names[] = {"all_reduce", "all_gather", "reduce_scatter", "broadcast", "all_to_all", "barrier", "send", "memcpy"};

static int64_t now(void) {
  struct timespec t;
  clock_gettime(CLOCK_MONOTONIC, &t);
  return t.tv_sec * INT64_C(1000000000) + t.tv_nsec;
}

static void run(const struct library *l, const struct call *c) {
  if (c->op == MEMCPY)
    memcpy(c->out, c->in, c->bytes);
  else
    l->run(c);
}

/* value is element i of what a rank gives: a small number, so that sums are exact. */
static float value(int rank, size_t i, int salt) { return (float)(i % 5 + 5 * (size_t)rank + (size_t)salt); }

static size_t given(const struct call *c) { return c->op == ALL_GATHER ? c->part : c->bytes; }

static void fill(const struct library *l, const struct call *c, int salt) {
  float *x = (float *)c->in;
  for (size_t i = 0; i < given(c) / sizeof *x; i++) x[i] = value(l->rank, i, salt);
}

/* expected is element i of the result. */
static float expected(const struct library *l, const struct call *c, size_t i, int salt) {
  size_t part = c->part / sizeof(float), mine = part * (size_t)l->rank, n = (size_t)l->ranks;
  switch (c->op) {
  case ALL_GATHER: return value((int)(i / part), i % part, salt);
  case ALL_TO_ALL: return value((int)(i / part), mine + i % part, salt);
  case SEND:
  case BROADCAST: return value(0, i, salt);
  case REDUCE_SCATTER: i += mine; /* fall through */
  case ALL_REDUCE: return (float)(n * (i % 5 + (size_t)salt) + 5 * n * (n - 1) / 2); /* the sum of value over all ranks */
  default: return value(l->rank, i, salt);
  }
}

/* check runs the call once more, with other values, and looks at all of the result. */
static int check(const struct library *l, const struct call *c, int salt, FILE *to) {
  fill(l, c, salt);
  run(l, c);
  const float *x = (const float *)c->out;
  size_t n = (c->op == REDUCE_SCATTER ? c->part : c->bytes) / sizeof *x;
  for (size_t i = 0; i < n; i++)
    if (x[i] != expected(l, c, i, salt))
      return fprintf(to, "wrong rank %d, %s: element %zu is %g, want %g\n", l->rank, names[c->op], i, x[i], expected(l, c, i, salt));
  return 0;
}

/* place says where the buffers of a call lie: two places for each set, of whole pages. */
static void place(const struct library *l, struct call *c, char *arena, size_t set) {
  size_t stride = (c->bytes + 4095) / 4096 * 4096, mine = c->part * (size_t)l->rank;
  c->in = c->out = arena + 2 * stride * set;
  if (!c->in_place) c->out += stride;
  if (c->in_place && c->op == ALL_GATHER) c->in += mine;
  if (c->in_place && c->op == REDUCE_SCATTER && !l->top) c->out += mine;
}

static void turn(const struct library *l, const char *line, char *arena, FILE *to) {
  static size_t next; /* set of buffers */
  static int salt;
  char op[32], dtype[8];
  struct call c = {0};
  size_t sets;
  int warm, calls, apart, checked;
  if (sscanf(line, "turn %31s %7s %d %zu %zu %d %d %d %d", op, dtype, &c.in_place, &c.bytes, &sets, &warm, &calls, &apart, &checked) != 9 || strcmp(dtype, "f32")) {
    fprintf(to, "failed rank %d does not know: %s", l->rank, line);
    return;
  }
  while (c.op < MEMCPY && strcmp(names[c.op], op)) c.op++;
  c.part = c.bytes / (size_t)l->ranks;
  const struct call barrier = {.op = BARRIER};
  int64_t *at = calloc((size_t)calls, 2 * sizeof *at);
  if (!at) abort();
  for (int i = -warm; i < calls; i++) {
    place(l, &c, arena, next++ % sets);
    if (apart || i == 0) l->run(&barrier);
    int64_t entered = now();
    run(l, &c);
    int64_t left = now();
    if (i >= 0) at[2 * i] = entered, at[2 * i + 1] = left;
  }
  if (checked || calls > 20) l->run(&barrier); /* the check, or a long answer, would take the core of a rank that is still timed */
  if (!checked || check(l, &c, salt++ % 4, to) == 0) {
    fputs("times", to);
    for (int i = 0; i < 2 * calls; i++) fprintf(to, " %lld", (long long)at[i]);
    fputc('\n', to);
  }
  free(at);
}

/* survive runs an all_reduce over those who are left. */
static void survive(const struct library *l, int left, char *arena, FILE *to) {
  float *x = (float *)arena;
  *x = 1;
  l->run(&(struct call){.op = ALL_REDUCE, .in_place = 1, .bytes = sizeof *x, .in = arena, .out = arena});
  if (*x == (float)left && l->survivors() == left)
    fputs("ok\n", to);
  else
    fprintf(to, "wrong rank %d: %g of %d ranks, want %d\n", l->rank, *x, l->survivors(), left);
}

int serve(const struct library *l, const char *socket_, const char *name, size_t bytes) {
  struct sockaddr_un at = {.sun_family = AF_UNIX};
  if (strlen(socket_) >= sizeof at.sun_path) return fprintf(stderr, "%s: too long\n", socket_), 1;
  strcpy(at.sun_path, socket_);
  int fd = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
  if (fd < 0 || connect(fd, (struct sockaddr *)&at, sizeof at)) return perror(socket_), 1;
  char *arena = mmap(NULL, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  if (arena == MAP_FAILED) return perror("mmap"), 1;
  for (size_t i = 0; i < bytes / sizeof(float); i++) ((float *)arena)[i] = 1; /* pages of its own, and no odd numbers */
  FILE *from = fdopen(fd, "r"), *to = fdopen(dup(fd), "w");
  if (!from || !to) return perror("fdopen"), 1;
  fprintf(to, "hello %s %d\n", name, l->rank);
  char line[256];
  while (fflush(to) == 0 && fgets(line, sizeof line, from)) {
    int left;
    if (sscanf(line, "survive %d", &left) == 1)
      survive(l, left, arena, to);
    else
      turn(l, line, arena, to);
  }
  return 0;
}
