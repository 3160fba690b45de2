/* mpi.c: a rank over an MPI library: mpi SOCKET NAME ARENA */
#include "rank.h"

#include <mpi.h>
#include <stdio.h>
#include <stdlib.h>

static int rank;

/* An error of MPI ends the program: that is its default. */
static void run(const struct call *c) {
  const MPI_Comm all = MPI_COMM_WORLD;
  int n = (int)(c->bytes / sizeof(float)), part = (int)(c->part / sizeof(float));
  switch (c->op) {
  case ALL_REDUCE: MPI_Allreduce(c->in_place ? MPI_IN_PLACE : c->in, c->out, n, MPI_FLOAT, MPI_SUM, all); break;
  case ALL_GATHER: MPI_Allgather(c->in_place ? MPI_IN_PLACE : c->in, part, MPI_FLOAT, c->out, part, MPI_FLOAT, all); break;
  case REDUCE_SCATTER: MPI_Reduce_scatter_block(c->in_place ? MPI_IN_PLACE : c->in, c->out, part, MPI_FLOAT, MPI_SUM, all); break;
  case BROADCAST: MPI_Bcast(c->out, n, MPI_FLOAT, 0, all); break;
  case ALL_TO_ALL: MPI_Alltoall(c->in, part, MPI_FLOAT, c->out, part, MPI_FLOAT, all); break;
  case SEND:
    if (rank == 0) MPI_Send(c->in, n, MPI_FLOAT, 1, 0, all);
    if (rank == 1) MPI_Recv(c->out, n, MPI_FLOAT, 0, 0, all, MPI_STATUS_IGNORE);
    break;
  default: MPI_Barrier(all);
  }
}

int main(int argc, char **argv) {
  if (argc != 4) return fprintf(stderr, "usage: %s SOCKET NAME ARENA, as serry bench peers does\n", argv[0]), 2;
  struct library l = {.top = 1, .run = run};
  MPI_Init(&argc, &argv);
  MPI_Comm_rank(MPI_COMM_WORLD, &l.rank);
  rank = l.rank;
  MPI_Comm_size(MPI_COMM_WORLD, &l.ranks);
  int failed = serve(&l, argv[1], argv[2], strtoull(argv[3], NULL, 10));
  MPI_Finalize();
  return failed;
}
