/* bench.c measures operations of two or more processes on this host.
 *
 *     bench [ranks [calls]]
 *
 * It starts itself once for each rank and prints a line for each operation and size: the time from a rank's call to its return,
 * at the median and the 99th percentile, and the mean over the whole loop. */
#define _GNU_SOURCE
#include "serry.h"

#include <spawn.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

extern char **environ;

static serry_error error = {.size = sizeof error};

static void must(int code, const char *what) {
  if (code == SERRY_OK) return;
  fprintf(stderr, "%s: %s\n", what, error.text);
  exit(1);
}

static int64_t now(void) {
  struct timespec t;
  clock_gettime(CLOCK_MONOTONIC, &t);
  return t.tv_sec * INT64_C(1000000000) + t.tv_nsec;
}

static int ascending(const void *a, const void *b) {
  int64_t x = *(const int64_t *)a, y = *(const int64_t *)b;
  return (x > y) - (x < y);
}

static void measure(serry_group world, const char *name, uint8_t op, uint64_t bytes, int calls) {
  serry_info info = SERRY_INIT(serry_info);
  must(serry_group_info(world, &info, &error), "serry_group_info");
  uint64_t all = op == SERRY_OP_ALL_GATHER ? bytes * (uint64_t)info.ranks : bytes;
  serry_buffer in = {calloc(1, bytes + 1), bytes}, out = {calloc(1, all + 1), all};
  int64_t *took = malloc((size_t)calls * sizeof *took);
  if (!in.data || !out.data || !took) exit(1);
  serry_call call = SERRY_INIT(serry_call);
  call.op = op;
  if (op != SERRY_OP_BARRIER) {
    call.dtype = SERRY_F32, call.reduce = SERRY_SUM;
    call.in = &in, call.out = &out, call.in_count = call.out_count = 1;
  }
  int warm = calls / 10 + 1;
  int64_t begin = 0, last = 0;
  for (int i = -warm; i < calls; i++) {
    if (i <= 0) last = begin = now();
    must(serry_run(world, &call, NULL, &error), name);
    int64_t t = now();
    if (i >= 0) took[i] = t - last;
    last = t;
  }
  if (info.rank == 0) {
    int64_t mean = (last - begin) / calls;
    qsort(took, (size_t)calls, sizeof *took, ascending);
    printf("%-12s %9llu B   p50 %9.2f us   p99 %9.2f us   mean %9.2f us\n", name, (unsigned long long)bytes,
           (double)took[calls / 2] / 1e3, (double)took[(int64_t)calls * 99 / 100] / 1e3, (double)mean / 1e3);
    fflush(stdout);
  }
  free(in.data), free(out.data), free(took);
}

static int rank(int calls) {
  serry_config config = SERRY_INIT(serry_config);
  serry_group world;
  const int64_t begin = now();
  must(serry_join(&config, 0, &world, NULL, &error), "serry_join");
  if (atoi(getenv("RANK")) == 0) printf("%-30s %9.2f ms\n", "serry_join, as the first call", (double)(now() - begin) / 1e6);
  measure(world, "barrier", SERRY_OP_BARRIER, 0, calls);
  for (uint64_t bytes = 8; bytes <= 16 << 20; bytes = bytes == 8 ? 1024 : bytes * 16) {
    int n = bytes <= 1024 ? calls : bytes <= 16384 ? calls / 10 + 1 : calls / 1000 + 10;
    measure(world, "all_reduce", SERRY_OP_ALL_REDUCE, bytes, n);
    measure(world, "all_gather", SERRY_OP_ALL_GATHER, bytes, n);
  }
  must(serry_leave(world, 0, &error), "serry_leave");
  return 0;
}

/* loading measures how soon the library answers: a process of this program from its start until it has ended after one call. */
static void loading(char **argv) {
  enum { STARTS = 21 };
  int64_t took[STARTS];
  setenv("BENCH_LOAD", "1", 1);
  for (int i = 0, status; i < STARTS; i++) {
    const int64_t begin = now();
    if (posix_spawn(&(pid_t){0}, "/proc/self/exe", NULL, NULL, argv, environ) || wait(&status) < 0 || status)
      fprintf(stderr, "%s cannot start itself\n", argv[0]), exit(1);
    took[i] = now() - begin;
  }
  qsort(took, STARTS, sizeof *took, ascending);
  printf("%-26s p50 %9.2f ms   max %9.2f ms\n", "start, first call, exit", (double)took[STARTS / 2] / 1e6, (double)took[STARTS - 1] / 1e6);
  fflush(stdout);
}

int main(int argc, char **argv) {
  int ranks = argc > 1 ? atoi(argv[1]) : 2, calls = argc > 2 ? atoi(argv[2]) : 100000;
  if (ranks < 1 || calls < 1) return fprintf(stderr, "usage: %s [ranks [calls]]\n", argv[0]), 2;
  if (getenv("RANK")) return rank(calls);
  if (getenv("BENCH_LOAD")) return !*serry_version();
  loading(argv);
  char dir[] = "/tmp/serry-bench-XXXXXX", text[64];
  if (!mkdtemp(dir)) return perror(dir), 1;
  snprintf(text, sizeof text, "file://%s/meet", dir);
  setenv("SERRY_RENDEZVOUS", text, 1);
  snprintf(text, sizeof text, "%d", ranks);
  setenv("WORLD_SIZE", text, 1);
  for (int i = 0; i < ranks; i++) {
    snprintf(text, sizeof text, "%d", i);
    setenv("RANK", text, 1);
    if (posix_spawn(&(pid_t){0}, "/proc/self/exe", NULL, NULL, argv, environ)) return perror("posix_spawn"), 1;
  }
  int failed = 0, status;
  while (wait(&status) > 0) failed |= status != 0;
  snprintf(text, sizeof text, "rm -rf %s", dir);
  return system(text) || failed;
}
