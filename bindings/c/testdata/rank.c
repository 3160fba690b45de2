/* rank.c: what the tests have a rank do, one function each: rank NAME. */
#include "rank.h"
#include "serry_ep_combine.h"

#include <dirent.h>
#include <pthread.h>
#include <signal.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/resource.h>
#include <sys/wait.h>
#include <unistd.h>

/* ---- every operation ---- */

static void operations(void) {
  serry_group world = join();
  const serry_info me = about(world);
  const int n = me.ranks, r = me.rank;
  EXPECT(n == 3 && me.capacity == 3 && me.incarnation == 1 && me.mode == SERRY_CONTINUE && me.active[0] == 7);
  int32_t a[3], b[3], c = 10 + r, d = -1;
  serry_buffer mine = {&c, sizeof c}, one = {&d, sizeof d}, all = {b, sizeof b}, each = {a, sizeof a};
  serry_call call = SERRY_INIT(serry_call);
  serry_result result = SERRY_INIT(serry_result);
#define RUN(o, i, u)                                                                     \
  do {                                                                                   \
    for (int k = 0; k < n; k++) a[k] = 100 * r + k, b[k] = -1;                           \
    call.op = o, call.dtype = SERRY_I32, call.reduce = SERRY_SUM, call.root = 1;         \
    call.in = i, call.in_count = (i) != NULL, call.out = u, call.out_count = (u) != NULL; \
    OK(serry_run(world, &call, &result, &error));                                        \
    EXPECT(result.active[0] == 7 && result.epoch == me.epoch && result.peer == -1);      \
  } while (0)
  const serry_buffer *none = NULL;
  RUN(SERRY_OP_BARRIER, none, none);
  RUN(SERRY_OP_ALL_REDUCE, &mine, &one);
  EXPECT(d == 33 && result.sequence == 2);
  RUN(SERRY_OP_ALL_GATHER, &mine, &all);
  EXPECT(b[0] == 10 && b[1] == 11 && b[2] == 12);
  RUN(SERRY_OP_ALL_TO_ALL, &each, &all);
  EXPECT(b[0] == r && b[1] == 100 + r && b[2] == 200 + r);
  RUN(SERRY_OP_BROADCAST, &mine, &one);
  EXPECT(d == 11);
  d = -1;
  RUN(SERRY_OP_REDUCE, &mine, r == 1 ? &one : none);
  EXPECT(d == (r == 1 ? 33 : -1));
  RUN(SERRY_OP_REDUCE_SCATTER, &each, &one);
  EXPECT(d == 300 + 3 * r);
  RUN(SERRY_OP_GATHER, &mine, r == 1 ? &all : none);
  EXPECT(r != 1 || (b[0] == 10 && b[2] == 12));
  RUN(SERRY_OP_SCATTER, r == 1 ? &each : none, &one);
  EXPECT(d == 100 + r);

  /* Uneven parts, in pieces. */
  const uint64_t parts[3] = {0, 4, 8};
  int32_t in[2] = {r, r}, out[3] = {-1, -1, -1};
  serry_buffer given[2] = {{in, r > 0 ? 4 : 0}, {in + 1, r > 1 ? 4 : 0}}, taken[2] = {{out, 8}, {out + 2, 4}};
  RUN(SERRY_OP_BARRIER, none, none);
  call.op = SERRY_OP_ALL_GATHER, call.in = given, call.in_count = 2, call.out = taken, call.out_count = 2, call.out_parts = parts;
  OK(serry_run(world, &call, NULL, NULL));
  EXPECT(out[0] == 1 && out[1] == 2 && out[2] == 2);
  OK(serry_leave(world, 0, &error));
}

/* ---- work ---- */

static void count(void *arg) { __atomic_add_fetch((int *)arg, 1, __ATOMIC_SEQ_CST); }

static void works(void) {
  serry_group world = join();
  enum { N = 20 };
  serry_work work[N];
  float x[N];
  serry_buffer one[N];
  static int ended;
  for (int i = 0; i < N; i++) {
    x[i] = (float)i, one[i] = (serry_buffer){&x[i], sizeof x[i]};
    serry_call call = sum(&one[i]);
    OK(serry_start(world, &call, &work[i], &error));
    memset(&call, 0xff, sizeof call); /* it is ours again */
    if (i % 2) OK(serry_on_done(work[i], count, &ended, &error));
  }
  for (int i = N - 1; i >= 0; i--) {
    serry_result result = SERRY_INIT(serry_result);
    OK(serry_wait(work[i], 0, &result, &error));
    EXPECT(x[i] == 2 * (float)i && result.sequence == (uint64_t)i + 1 && serry_done(work[i]));
  }
  OK(serry_on_done(work[0], count, &ended, &error));
  for (double end = seconds() + 10; __atomic_load_n(&ended, __ATOMIC_SEQ_CST) < N / 2 + 1;) EXPECT(seconds() < end);
  for (int i = 0; i < N; i++) serry_work_free(work[i]);
  REFUSED(serry_wait(work[3], 0, NULL, &error), SERRY_ERR_HANDLE, "no such work");
  EXPECT(serry_done(work[3]));

  /* A wait that is over before the operation: rank 1 comes late. */
  if (about(world).rank == 1) usleep(1500000);
  serry_call call = sum(&one[1]);
  OK(serry_start(world, &call, &work[0], &error));
  if (about(world).rank == 0) {
    const double begin = seconds();
    REFUSED(serry_wait(work[0], 20 * 1000000, NULL, &error), SERRY_ERR_TIMEOUT, "");
    EXPECT(seconds() - begin < 1 && !serry_done(work[0]));
  }
  OK(serry_wait(work[0], INT64_MAX, NULL, &error));
  serry_work_free(work[0]);
  OK(serry_leave(world, 0, &error));
}

/* ---- the environment is that of now ---- */

static void environment(void) {
  serry_config config = SERRY_INIT(serry_config);
  serry_group world;
  setenv("SERRY_LINKS", "pigeons", 1);
  REFUSED(serry_join(&config, 0, &world, NULL, &error), SERRY_ERR_ARGUMENT, "SERRY_LINKS=\"pigeons\"");
  unsetenv("SERRY_LINKS");
  OK(serry_leave(join(), 0, &error));
}

/* ---- messages ---- */

static void messages(void) {
  serry_group world = join();
  const int32_t me = about(world).rank;
  int64_t got[3] = {-1, -1, -1}, mine = 10 + me;
  serry_buffer in[3] = {{&got[0], 8}, {&got[1], 8}, {&got[2], 8}}, out = {&mine, 8};
  serry_work work[3], sent[3];
  serry_call recv = SERRY_INIT(serry_call), send = SERRY_INIT(serry_call);
  recv.op = SERRY_OP_RECV, recv.out_count = 1, recv.tag = 7, send.op = SERRY_OP_SEND, send.in = &out, send.in_count = 1, send.tag = 7;
  for (int32_t r = 0; r < 3; r++) /* each with each other, all at once */
    if (r != me) {
      recv.root = send.root = r, recv.out = &in[r];
      OK(serry_start(world, &recv, &work[r], &error));
      OK(serry_start(world, &send, &sent[r], &error));
    }
  for (int32_t r = 0; r < 3; r++)
    if (r != me) {
      serry_result result = SERRY_INIT(serry_result);
      OK(serry_wait(work[r], 0, &result, &error));
      EXPECT(got[r] == 10 + r && result.peer == r && result.active[0] == 7);
      OK(serry_wait(sent[r], 0, &result, &error));
      serry_work_free(work[r]), serry_work_free(sent[r]);
    }
  recv.root = SERRY_ANY_RANK, recv.out = &in[0], send.root = 0;
  if (me > 0) OK(serry_run(world, &send, NULL, &error));
  for (int seen = 0; me == 0 && seen != 3;) {
    serry_result result = SERRY_INIT(serry_result);
    OK(serry_run(world, &recv, &result, &error));
    EXPECT(got[0] == 10 + result.peer);
    seen |= result.peer;
  }
  recv.timeout = 20000000; /* nothing more comes */
  REFUSED(serry_run(world, &recv, NULL, &error), SERRY_ERR_TIMEOUT, "receive");
  OK(serry_start(world, &recv, &work[0], &error));
  while (serry_wait(work[0], 1000000, NULL, &error) == SERRY_ERR_TIMEOUT) continue;
  REFUSED(serry_wait(work[0], 0, NULL, &error), SERRY_ERR_LATE, "receive"); /* it has ended */
  serry_call barrier = SERRY_INIT(serry_call);
  barrier.op = SERRY_OP_BARRIER; /* or the slowest is told that nobody is left who could send */
  OK(serry_run(world, &barrier, NULL, &error));
  OK(serry_leave(world, 0, &error));
}

/* ---- interrupt ---- */

static pthread_t waiting;
static int asked;
static int check(void) {
  EXPECT(pthread_equal(pthread_self(), waiting));
  return ++asked > 2;
}

/* interrupts expects a call to give up soon, because check says so. */
#define INTERRUPTS(call)                                               \
  do {                                                                 \
    waiting = pthread_self(), asked = 0;                               \
    serry_set_interrupt(check);                                        \
    const double begin = seconds();                                    \
    REFUSED((call), SERRY_ERR_INTERRUPTED, "interrupted");             \
    EXPECT(seconds() - begin < 2 && asked == 3);                       \
    serry_set_interrupt(NULL);                                         \
  } while (0)

static void interrupted(void) {
  serry_group world, group;
  serry_config alone = SERRY_INIT(serry_config);
  alone.name = getenv("RANK"); /* where nobody else comes */
  INTERRUPTS(serry_join(&alone, 0, &world, NULL, &error));
  world = join();
  const int32_t both[] = {0, 1};
  OK(serry_group_new(world, both, 2, NULL, &group, &error));
  float x = 1;
  serry_buffer one = {&x, sizeof x};
  serry_call call = sum(&one);
  if (about(world).rank == 0) {
    serry_call recv = SERRY_INIT(serry_call);
    recv.op = SERRY_OP_RECV, recv.root = 1, recv.out = &one, recv.out_count = 1;
    INTERRUPTS(serry_run(world, &recv, NULL, &error)); /* a message is nobody else's business: the world goes on */
    serry_work before;
    OK(serry_start(group, &call, &before, &error));
    INTERRUPTS(serry_run(group, &call, NULL, &error));
    REFUSED(serry_wait(before, 0, NULL, &error), SERRY_ERR_CLOSED, "gave up"); /* these calls were not interrupted */
    REFUSED(serry_run(group, &call, NULL, &error), SERRY_ERR_CLOSED, "gave up");
    serry_work_free(before);
  } else {
    sleep(3); /* it never comes in time, and learns of that */
    REFUSED(serry_run(group, &call, NULL, &error), SERRY_ERR_FAILED, "interrupted");
  }
  OK(serry_run(world, &call, NULL, &error)); /* the world goes on */
  OK(serry_leave(world, 0, &error));
}

/* ---- fork ---- */

static int sockets(void) {
  int n = 0;
  DIR *d = opendir("/proc/self/fd");
  for (struct dirent *e; (e = readdir(d));) {
    struct stat s;
    n += fstatat(dirfd(d), e->d_name, &s, 0) == 0 && S_ISSOCK(s.st_mode);
  }
  closedir(d);
  return n;
}

static void *watch(void *world) {
  serry_event event = SERRY_INIT(serry_event);
  serry_error e = SERRY_INIT(serry_error);
  while (!event.over) OK(serry_next_event(*(serry_group *)world, 0, &event, &e));
  return NULL;
}

/* A world that was left keeps nothing open, and nobody waiting. */
static void leaves(void) {
  serry_group world = join();
  pthread_t watcher;
  EXPECT(pthread_create(&watcher, NULL, watch, &world) == 0);
  usleep(100000);
  const double begin = seconds();
  OK(serry_leave(world, 0, &error));
  pthread_join(watcher, NULL);
  EXPECT(seconds() - begin < 5);
  OK(serry_leave(join(), 0, &error));
  const int before = sockets();
  for (int i = 0; i < 3; i++) OK(serry_leave(join(), 0, &error));
  EXPECT(sockets() == before);
}

/* Rank 0 forks, and dies while its child lives: rank 1 must notice that at once. */
static void forks(void) {
  serry_group world = join();
  float x = 1;
  serry_buffer one = {&x, sizeof x};
  serry_call call = sum(&one);
  OK(serry_run(world, &call, NULL, &error));
  serry_call barrier = SERRY_INIT(serry_call); /* rank 0 may die only after rank 1 has completed the sum */
  barrier.op = SERRY_OP_BARRIER;
  OK(serry_run(world, &barrier, NULL, &error));
  if (about(world).rank == 0) {
    int pair[2];
    EXPECT(socketpair(AF_UNIX, SOCK_STREAM, 0, pair) == 0 && sockets() > 2);
    if (fork() == 0) {
      EXPECT(sockets() == 2); /* the program's own */
      const double begin = seconds();
      REFUSED(serry_run(world, &call, NULL, &error), SERRY_ERR_FORK, "forked");
      REFUSED(serry_join(NULL, 0, NULL, NULL, &error), SERRY_ERR_FORK, "forked");
      EXPECT(serry_run(world, &call, NULL, NULL) == SERRY_ERR_FORK);
      serry_error old = {.size = 16};
      EXPECT(serry_run(world, &call, NULL, &old) == SERRY_ERR_FORK);
      serry_work_free(1), serry_free(NULL), serry_set_interrupt(check), serry_ep_release(1);
      EXPECT(serry_done(1) && !serry_attached(world, NULL, 0) && !serry_status(world, NULL, 0, NULL));
      EXPECT(seconds() - begin < 1);
      write(pair[0], "k", 1);
      sleep(30); /* with all that it has of us, until the test ends it */
      _exit(0);
    }
    char ok;
    EXPECT(read(pair[1], &ok, 1) == 1 && ok == 'k');
    raise(SIGKILL);
  }
  const double begin = seconds();
  OK(serry_run(world, &call, NULL, &error));
  EXPECT(x == 2);
  EXPECT(seconds() - begin < 5);
  OK(serry_leave(world, 0, &error));
}

/* ---- signals ---- */

static volatile sig_atomic_t seen[65];
static void note(int sig) { seen[sig]++; }

static int flags_of(int sig) {
  struct sigaction now;
  EXPECT(sigaction(sig, NULL, &now) == 0 && now.sa_handler == note);
  return now.sa_flags & (SA_NODEFER | SA_ONSTACK | SA_RESTART);
}

static int enough;

static void *operate(void *arg) {
  serry_group world = *(serry_group *)arg;
  float x = 0;
  serry_buffer one = {&x, sizeof x};
  serry_call call = sum(&one);
  while (!__atomic_load_n(&enough, __ATOMIC_SEQ_CST)) OK(serry_run(world, &call, NULL, &error));
  return NULL;
}

static void signals(void) {
  const int sigs[] = {SIGINT, SIGTERM, SIGCHLD, SIGUSR1, SIGALRM, SIGHUP, SIGPROF, SIGSEGV};
  for (size_t i = 0; i < sizeof sigs / sizeof *sigs; i++) {
    struct sigaction now;
    EXPECT(sigaction(sigs[i], NULL, &now) == 0);
    /* the library has taken nothing; what is ignored was so before the program, under nohup say */
    EXPECT(sigs[i] == SIGSEGV || now.sa_handler == SIG_DFL || now.sa_handler == SIG_IGN);
    EXPECT(sigaction(sigs[i], &(struct sigaction){.sa_handler = note, .sa_flags = SA_ONSTACK | SA_RESTART}, NULL) == 0);
  }
  /* Handlers without SA_ONSTACK get that flag and keep all else, whether they come before the join or after it. */
  const struct sigaction plain = {.sa_handler = note, .sa_flags = SA_NODEFER};
  EXPECT(sigaction(SIGUSR1, &plain, NULL) == 0 && sigaction(SIGILL, &plain, NULL) == 0);
  serry_group world = join();
  EXPECT(flags_of(SIGUSR1) == (SA_NODEFER | SA_ONSTACK) && flags_of(SIGILL) == SA_NODEFER);
  EXPECT(sigaction(SIGTERM, &plain, NULL) == 0);
  serry_group alone;
  OK(serry_group_new(world, &(int32_t){0}, 1, NULL, &alone, &error));
  EXPECT(flags_of(SIGTERM) == (SA_NODEFER | SA_ONSTACK));
  pthread_t thread;
  EXPECT(pthread_create(&thread, NULL, operate, &world) == 0);
  for (size_t i = 0; i < sizeof sigs / sizeof *sigs; i++) { /* to a thread in C, and to one that may be in Go */
    EXPECT(raise(sigs[i]) == 0 && seen[sigs[i]] == 1);
    EXPECT(pthread_kill(thread, sigs[i]) == 0);
    for (double end = seconds() + 10; seen[sigs[i]] < 2;) EXPECT(seconds() < end);
  }
  __atomic_store_n(&enough, 1, __ATOMIC_SEQ_CST);
  pthread_join(thread, NULL);
  OK(serry_leave(world, 0, &error));

  /* A program that handles no SIGPIPE dies of it, unless who started it ignores it. */
  struct sigaction pipes;
  EXPECT(sigaction(SIGPIPE, NULL, &pipes) == 0);
  if (pipes.sa_handler == SIG_IGN) return;
  const pid_t child = fork();
  if (child == 0) {
    int pipe_[2];
    EXPECT(pipe(pipe_) == 0);
    close(pipe_[0]);
    write(pipe_[1], "x", 1);
    _exit(0);
  }
  int status;
  EXPECT(waitpid(child, &status, 0) == child && WIFSIGNALED(status) && WTERMSIG(status) == SIGPIPE);
}

/* ---- faults of our own ---- */

/* A pointer into nowhere makes Go panic, here in the call and in a goroutine. Nobody dies of it, and the other ranks go on. */
static void bugs(void) {
  serry_group world = join();
  const int32_t rank = about(world).rank;
  float x = 1;
  serry_buffer one = {&x, sizeof x}, nowhere = {(void *)8, 4096};
  serry_call good = sum(&one), bad = sum(&nowhere);
  serry_work work[8];
  if (rank == 0) {
    REFUSED(serry_run(world, &bad, NULL, &error), SERRY_ERR_BUG, ".go:");
    REFUSED(serry_run(world, &good, NULL, &error), SERRY_ERR_BUG, "BUG");
    OK(serry_close(world, &error));
    serry_config again = SERRY_INIT(serry_config);
    REFUSED(serry_join(&again, 0, &world, NULL, &error), SERRY_ERR_BUG, "BUG");
    return;
  }
  OK(serry_run(world, &good, NULL, &error));
  EXPECT(x == 2);
  if (rank == 1) { /* more than are in flight at once: the last begins in a goroutine */
    for (int i = 0; i < 8; i++) OK(serry_start(world, i < 7 ? &good : &bad, &work[i], &error));
    REFUSED(serry_wait(work[7], 0, NULL, &error), SERRY_ERR_BUG, "BUG");
    OK(serry_close(world, &error));
    return;
  }
  usleep(200000);
  OK(serry_run(world, &good, NULL, &error));
  OK(serry_leave(world, 0, &error));
}

/* ---- losses ---- */

/* expert_step sends one token to the last rank's expert, and marks the combine on rank 0. A rank that dies does so before its combine. */
static int expert_step(serry_ep ep, int rank, int dies, float *y) {
  const float x = 1;
  const int32_t expert = 2;
  serry_ep_batch batch = SERRY_INIT(serry_ep_batch);
  serry_ep_rows rows = SERRY_INIT(serry_ep_rows);
  serry_ep_combine_options options = SERRY_INIT(serry_ep_combine_options);
  serry_ep_output output = SERRY_INIT(serry_ep_output);
  serry_ep_step step = 0;
  int32_t marked = 0;
  batch.tokens = 1, batch.x = batch.weights = &x, batch.experts = &expert;
  options.mark = rank == 0, output.y = y, output.marked = &marked;
  OK(serry_ep_dispatch(ep, &batch, &step, &error));
  int code = serry_ep_receive(step, &rows, &error);
  if (dies) raise(SIGKILL);
  if (code == SERRY_OK) code = serry_ep_prepare_combine(step, &options, &error);
  if (code == SERRY_OK) code = serry_ep_combine(step, rows.x, &error);
  if (code == SERRY_OK) code = serry_ep_result(step, &output, NULL, &error);
  serry_ep_release(step);
  EXPECT(code != SERRY_OK || marked == 1);
  return code;
}

/* Rank 2 dies during a step of the first layer. The other layers and the groups meet that loss in their next call. */
static void losses(void) {
  serry_group world = join(), raises = 0;
  const int32_t rank = about(world).rank, all[] = {0, 1, 2};
  serry_group_config mode = SERRY_INIT(serry_group_config);
  mode.name = "raises", mode.mode = SERRY_RAISE;
  OK(serry_group_new(world, all, 3, &mode, &raises, &error));
  const uint32_t policies[] = {SERRY_EP_RERUN, SERRY_EP_FAIL, SERRY_EP_CONTINUE, SERRY_EP_RERUN};
  serry_ep layers[4];
  float y = 0;
  for (int i = 0; i < 4; i++) {
    serry_ep_config config = SERRY_INIT(serry_ep_config);
    config.experts = 3, config.top_k = config.hidden = 1, config.policy = policies[i], config.replicas = i < 2 ? 2 : 1, config.strict = i == 3;
    OK(serry_ep_new(world, &config, &layers[i], &error));
    EXPECT(expert_step(layers[i], rank, 0, &y) == SERRY_OK && y == 1);
  }
  EXPECT(expert_step(layers[0], rank, rank == 2, &y) == SERRY_ERR_RANK_LOST);
  EXPECT(expert_step(layers[0], rank, 0, &y) == SERRY_OK && y == 1);
  EXPECT(expert_step(layers[1], rank, 0, &y) == SERRY_ERR_RANK_LOST);
  EXPECT(expert_step(layers[1], rank, 0, &y) == SERRY_OK && y == 1);
  EXPECT(expert_step(layers[2], rank, 0, &y) == SERRY_OK && y == 0);
  EXPECT(expert_step(layers[3], rank, 0, &y) == SERRY_ERR_STEP);

  serry_buffer one = {&y, sizeof y};
  const serry_call call = sum(&one);
  serry_result result = SERRY_INIT(serry_result);
  y = 1;
  EXPECT(serry_run(world, &call, &result, &error) == SERRY_OK && y == 2 && result.active[0] == 3);
  EXPECT(serry_run(raises, &call, NULL, &error) == SERRY_ERR_RANK_LOST && error.lost[0] == 4);
  y = 1;
  EXPECT(serry_run(raises, &call, NULL, &error) == SERRY_OK && y == 2);
  OK(serry_leave(world, 0, &error));
}

/* ---- speed and bits ---- */

/* loop has the Go runtime collect garbage, if there is any: it begins with a mark in what the test reads. */
static void loop(void) {
  serry_group world = join();
  fprintf(stderr, "begin\n");
  float x = 0;
  serry_buffer one = {&x, sizeof x};
  const serry_call call = sum(&one);
  serry_result result = SERRY_INIT(serry_result);
  for (int i = 0; i < 1000000; i++) OK(serry_run(world, &call, &result, &error));
  fprintf(stderr, "end\n");
  OK(serry_leave(world, 0, &error));
}

/* Calls that follow a pause are not interrupted by the runtime's threads: its monitor alone would wake some 50 times in each burst. */
static void bursts(void) {
  enum { BURSTS = 20 };
  serry_group world = join();
  float x = 0;
  serry_buffer one = {&x, sizeof x};
  const serry_call call = sum(&one);
  int disturbed = 0;
  for (int i = 0; i < BURSTS; i++) {
    usleep(50000);
    struct rusage before, after;
    getrusage(RUSAGE_SELF, &before);
    for (const double end = seconds() + 0.004; seconds() < end;) OK(serry_run(world, &call, NULL, &error));
    getrusage(RUSAGE_SELF, &after);
    disturbed += after.ru_nvcsw - before.ru_nvcsw > 20;
  }
  EXPECT(disturbed < BURSTS / 2);
  OK(serry_leave(world, 0, &error));
}

/* A thread that takes subnormals for zero gets the same sum as others, and keeps its mode. */
static void floats(void) {
#ifdef __SSE__
  serry_group world = join();
  const unsigned mode = __builtin_ia32_stmxcsr() | (about(world).rank == 0 ? 0x8040 : 0);
  __builtin_ia32_ldmxcsr(mode);
  uint32_t x = 1; /* the smallest float there is */
  serry_buffer one = {&x, sizeof x};
  const serry_call call = sum(&one);
  OK(serry_run(world, &call, NULL, &error));
  EXPECT(x == 2 && (__builtin_ia32_stmxcsr() & 0x8040) == (mode & 0x8040));
  OK(serry_leave(world, 0, &error));
#endif
}

/* What serry_alloc gives is aligned and zero, also where it was used before; it is reduced as any other, and outlives the world. */
static void memory(void) {
  enum { count = 1000003 };
  serry_group world = join();
  const int rank = about(world).rank;
  for (int last = 0; last < 2; last++) {
    serry_buffer all = {NULL, count * sizeof(float)};
    OK(serry_alloc(world, all.bytes, &all.data, &error));
    float *x = all.data;
    EXPECT(x && (uintptr_t)x % 128 == 0);
    for (int i = 0; i < count; i++) {
      EXPECT(x[i] == 0);
      x[i] = (float)(i + rank);
    }
    const serry_call call = sum(&all);
    OK(serry_run(world, &call, NULL, &error));
    if (last) OK(serry_leave(world, 0, &error));
    for (int i = 0; i < count; i++) EXPECT(x[i] == (float)(3 * i + 3));
    serry_free(x);
  }
}

int main(int argc, char **argv) {
  static const struct {
    const char *name;
    void (*run)(void);
  } all[] = {{"operations", operations}, {"works", works}, {"messages", messages}, {"environment", environment},
             {"interrupted", interrupted}, {"leaves", leaves}, {"forks", forks}, {"signals", signals}, {"bugs", bugs}, {"loop", loop},
             {"bursts", bursts}, {"floats", floats}, {"memory", memory}, {"losses", losses}};
  for (size_t i = 0; argc == 2 && i < sizeof all / sizeof *all; i++)
    if (strcmp(argv[1], all[i].name) == 0) return all[i].run(), 0;
  return fprintf(stderr, "usage: rank NAME\n"), 2;
}
