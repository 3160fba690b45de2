/* serry.c: a rank over libserry.so.0: serry SOCKET NAME ARENA, with the environment of serry_join */
#include "rank.h"
#include "serry.h"

#include <stdio.h>
#include <stdlib.h>

static int rank;
static serry_group world;
static serry_error error = {.size = sizeof error};
static serry_result result = {.size = sizeof result};

static void must(int code) {
  if (code == SERRY_OK) return;
  fprintf(stderr, "%s\n", error.text);
  exit(1);
}

static void run(const struct call *c) {
  static const uint8_t ops[] = {SERRY_OP_ALL_REDUCE, SERRY_OP_ALL_GATHER, SERRY_OP_REDUCE_SCATTER, SERRY_OP_BROADCAST, SERRY_OP_ALL_TO_ALL, SERRY_OP_BARRIER, SERRY_OP_SEND};
  serry_buffer in = {c->in, c->op == ALL_GATHER ? c->part : c->bytes}, out = {c->out, c->op == REDUCE_SCATTER ? c->part : c->bytes};
  serry_call call = SERRY_INIT(serry_call);
  call.op = ops[c->op];
  if (c->op != BARRIER) {
    call.dtype = SERRY_F32, call.reduce = c->op == ALL_REDUCE || c->op == REDUCE_SCATTER ? SERRY_SUM : 0;
    call.in = &in, call.out = &out, call.in_count = call.out_count = 1;
  }
  if (c->op == SEND) {
    call.op = rank == 0 ? SERRY_OP_SEND : SERRY_OP_RECV, call.root = !rank;
    *(rank == 0 ? &call.out_count : &call.in_count) = 0;
  }
  must(serry_run(world, &call, &result, &error));
}

static int survivors(void) {
  int n = 0;
  for (size_t i = 0; i < sizeof result.active / sizeof *result.active; i++) n += __builtin_popcountll(result.active[i]);
  return n;
}

int main(int argc, char **argv) {
  if (argc != 4) return fprintf(stderr, "usage: %s SOCKET NAME ARENA, as serry bench peers does\n", argv[0]), 2;
  serry_config config = SERRY_INIT(serry_config);
  must(serry_join(&config, 0, &world, NULL, &error));
  serry_info info = SERRY_INIT(serry_info);
  must(serry_group_info(world, &info, &error));
  rank = info.rank;
  struct library l = {.rank = info.rank, .ranks = info.ranks, .run = run, .survivors = survivors};
  int failed = serve(&l, argv[1], argv[2], strtoull(argv[3], NULL, 10));
  must(serry_leave(world, 0, &error));
  return failed;
}
