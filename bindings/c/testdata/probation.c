/* probation.c: rank 2 is replaced twice. The first replacement repeats the opening barrier, and the second skips it. */
#include "rank.h"

#include <unistd.h>

static int barrier(serry_group world) {
  serry_call call = SERRY_INIT(serry_call);
  call.op = SERRY_OP_BARRIER;
  return serry_run(world, &call, NULL, &error);
}

/* count returns the number of ranks that take part in an all_reduce. */
static int count(serry_group world) {
  float x = 1;
  serry_buffer one = {&x, sizeof x};
  const serry_call call = sum(&one);
  OK(serry_run(world, &call, NULL, &error));
  return (int)x;
}

static serry_group replace(serry_group world) {
  OK(serry_close(world, &error));
  serry_config config = SERRY_INIT(serry_config);
  serry_joined joined = SERRY_INIT(serry_joined);
  config.rejoin = 1;
  OK(serry_join(&config, 0, &world, &joined, &error));
  EXPECT(joined.replacement);
  return world;
}

static void admit(serry_group world) {
  for (uint32_t came = 0; !came; usleep(1000)) OK(serry_boundary(world, NULL, NULL, 0, NULL, &came, &error));
}

int main(void) {
  serry_group world = join();
  OK(barrier(world));
  if (about(world).rank == 2) {
    world = replace(world);
    REFUSED(barrier(world), SERRY_ERR_EVICTED, "it called barrier in the world's group, but rank");
    EXPECT(strstr(error.text, "called all_reduce(4 bytes of f32, sum)"));
    EXPECT(strstr(error.text, "serry_joined.replacement in C"));
    world = replace(world);
  } else {
    admit(world);
    EXPECT(count(world) == 2);
    admit(world);
  }
  EXPECT(count(world) == 3);
  OK(serry_leave(world, 0, &error));
  return 0;
}
