/* rank.h: what every rank of `serry bench peers` does, whatever library it runs on.
 *
 * It connects to the socket that the benchmark listens on, says who it is, and does what it is told, a line at a time:
 *
 *     turn OP DTYPE IN_PLACE BYTES SETS WARM CALLS APART CHECK    answered by: times ENTERED LEFT ENTERED LEFT ...
 *     survive RANKS                                               answered by: ok
 *
 * or by `wrong` or `failed` and a sentence. The benchmark makes times of the clock's readings: no rank subtracts anything. While
 * others have their turn it sleeps in read. cmd/serry/internal/bench/turn.go says what the words mean. */
#ifndef SERRY_BENCH_RANK_H
#define SERRY_BENCH_RANK_H

#include <stddef.h>

enum op { ALL_REDUCE, ALL_GATHER, REDUCE_SCATTER, BROADCAST, ALL_TO_ALL, BARRIER, SEND, MEMCPY };

/* One call, of f32, summed up where it reduces. bytes is the length of the longer one of in and out; part is that of the shorter
 * one, or of what a rank gives another. send is from rank 0 to rank 1.
 * In place: in and out are the same memory, or one is this rank's part of the other. */
struct call {
  enum op op;
  int in_place;
  size_t bytes, part;
  char *in, *out;
};

struct library {
  int rank, ranks;
  int top; /* reduce_scatter in place leaves the result at the beginning of the buffer, not where this rank's part was */
  void (*run)(const struct call *); /* it ends the process if that fails */
  int (*survivors)(void);           /* how many ranks took part in the last run; NULL: it survives no death */
};

/* serve returns when the benchmark hangs up. name: as whom to report. arena: bytes of memory for buffers. */
int serve(const struct library *, const char *socket, const char *name, size_t arena);

#endif
