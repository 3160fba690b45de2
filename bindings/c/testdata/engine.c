/* engine.c NAME ARGUMENT: tests of serry_engine_*. The target of most of them is a second process of this program. */
#include "rank.h"

#include <signal.h>
#include <spawn.h>
#include <sys/wait.h>
#include <unistd.h>

enum { ENTRIES = 100000, ENTRY = 16, BYTES = ENTRIES * ENTRY };
static const int64_t MS = 1000000;

static char local[BYTES], shown[BYTES];
static serry_request requests[ENTRIES];
static char *self;

static serry_engine open_engine(void) {
  serry_engine engine;
  OK(serry_engine_open(NULL, 0, &engine, &error));
  return engine;
}

static serry_engine_info describe(serry_engine engine) {
  serry_engine_info info = SERRY_INIT(serry_engine_info);
  OK(serry_engine_describe(engine, &info, &error));
  return info;
}

static serry_key offer(serry_engine engine, void *data, uint64_t bytes, uint32_t flags, const char *name) {
  serry_memory memory = {.size = sizeof memory, .flags = flags, .data = data, .bytes = bytes, .name = name};
  serry_key key;
  OK(serry_engine_register(engine, &memory, &key, &error));
  return key;
}

static serry_peer connect_to(serry_engine engine, const char *name) {
  serry_peer peer;
  OK(serry_engine_connect(engine, name, 0, &peer, &error));
  return peer;
}

static serry_transfer one(uint32_t op, serry_key key, uint64_t offset, uint64_t bytes) {
  requests[0] = (serry_request){.key = key, .offset = offset, .local = local, .bytes = bytes, .op = op};
  return (serry_transfer){.size = sizeof(serry_transfer), .count = 1, .requests = requests};
}

/* target lists one region, and answers each notification with the last entry of that region. */
static void target(const char *parent) {
  const serry_engine engine = open_engine();
  offer(engine, shown, BYTES, SERRY_LISTED, "cache");
  const serry_peer peer = connect_to(engine, parent);
  for (;;) {
    OK(serry_engine_notify(peer, shown + BYTES - ENTRY, ENTRY, 0, &error));
    serry_notification n = SERRY_INIT(serry_notification);
    OK(serry_engine_notification(engine, 0, &n, &error));
    EXPECT(n.bytes == 4 && !memcmp(n.message, "done", 4) && !strcmp(n.from, parent));
    serry_free(n.message);
  }
}

typedef struct pair {
  serry_engine engine;
  serry_peer peer;
  serry_key key;
  pid_t pid;
} pair;

static pair start_target(void) {
  pair p = {.engine = open_engine()};
  offer(p.engine, local, BYTES, 0, NULL);
  char *args[] = {self, "target", (char *)describe(p.engine).name, NULL};
  EXPECT(!posix_spawn(&p.pid, self, NULL, NULL, args, environ));
  serry_notification hello = SERRY_INIT(serry_notification);
  OK(serry_engine_notification(p.engine, 0, &hello, &error));
  p.peer = connect_to(p.engine, hello.from);
  serry_free(hello.message);
  serry_region *regions;
  uint32_t count;
  OK(serry_engine_regions(p.peer, 0, &regions, &count, &error));
  EXPECT(count == 1 && regions[0].bytes == BYTES && regions[0].address && !strcmp(regions[0].name, "cache"));
  p.key = regions[0].key;
  serry_free(regions);
  return p;
}

static void batches(void) {
  const pair p = start_target();
  for (int i = 0; i < ENTRIES; i++) { /* the entries arrive in reverse order */
    snprintf(local + i * ENTRY, ENTRY, "%d", i);
    requests[i] = (serry_request){p.key, (uint64_t)(ENTRIES - 1 - i) * ENTRY, local + i * ENTRY, ENTRY, SERRY_WRITE, 0};
  }
  serry_transfer t = {.size = sizeof t, .count = ENTRIES, .requests = requests, .notification = "done", .notification_bytes = 4};
  serry_batch batch;
  OK(serry_engine_submit(p.peer, &t, &batch, &error));
  memset(requests, 0xff, sizeof requests); /* only borrowed */
  OK(serry_engine_wait(batch, 0, &error));
  int done = 0;
  OK(serry_engine_poll(batch, &done, &error));
  EXPECT(done);
  OK(serry_engine_cancel(batch, &error));
  serry_engine_batch_free(batch);
  REFUSED(serry_engine_wait(batch, 0, &error), SERRY_ERR_HANDLE, "no such batch");

  serry_notification n = SERRY_INIT(serry_notification);
  OK(serry_engine_notification(p.engine, 0, &n, &error));
  EXPECT(n.bytes == ENTRY && !strcmp(n.message, "0"));
  serry_free(n.message);
  EXPECT(serry_engine_notification(p.engine, -1, &n, &error) == SERRY_ERR_TIMEOUT);

  t = one(SERRY_READ, p.key, 0, BYTES);
  OK(serry_engine_transfer(p.peer, &t, &error));
  for (int i = 0; i < ENTRIES; i++) EXPECT(atoi(local + i * ENTRY) == ENTRIES - 1 - i);
  OK(serry_engine_close(p.engine, &error));
  REFUSED(serry_engine_transfer(p.peer, &t, &error), SERRY_ERR_HANDLE, "no such peer");
  REFUSED(serry_engine_close(p.engine, &error), SERRY_ERR_HANDLE, "no such engine");
}

static void refusals(void) {
  const serry_engine a = open_engine(), b = open_engine();
  const serry_key key = offer(b, shown, 64, 0, NULL), fixed = offer(b, shown + 64, 64, SERRY_READ_ONLY, NULL);
  serry_peer peer = connect_to(a, describe(b).address);
  serry_transfer t = one(SERRY_WRITE, key, 0, 8);
  EXPECT(serry_engine_transfer(peer, &t, &error) == SERRY_ERR_RANGE);
  t.unregistered_local = 1;
  OK(serry_engine_transfer(peer, &t, &error));
  offer(a, local, BYTES, 0, NULL);
  t = one(SERRY_WRITE, key, 60, 8);
  EXPECT(serry_engine_transfer(peer, &t, &error) == SERRY_ERR_RANGE);
  t = one(SERRY_WRITE, fixed, 0, 8);
  EXPECT(serry_engine_transfer(peer, &t, &error) == SERRY_ERR_ACCESS);
  t = one(SERRY_WRITE, key, 0, UINT64_MAX);
  REFUSED(serry_engine_transfer(peer, &t, &error), SERRY_ERR_ARGUMENT, "request 0");
  t = one(7, key, 0, 8);
  REFUSED(serry_engine_transfer(peer, &t, &error), SERRY_ERR_ARGUMENT, "op is 7");
  t = one(SERRY_READ, key, 0, 8), t.count = SERRY_MAX_BATCH + 1;
  REFUSED(serry_engine_transfer(peer, &t, &error), SERRY_ERR_ARGUMENT, "a batch has 1 to");
  t.count = 1, t.size = 0;
  REFUSED(serry_engine_transfer(peer, &t, &error), SERRY_ERR_ARGUMENT, "SERRY_INIT");
  REFUSED(serry_engine_transfer(peer, NULL, &error), SERRY_ERR_ARGUMENT, "transfer is NULL");
  REFUSED(serry_engine_transfer(a, &t, &error), SERRY_ERR_HANDLE, "no such peer");
  REFUSED(serry_engine_notify(peer, local, SERRY_MAX_NOTIFICATION + 1, 0, &error), SERRY_ERR_ARGUMENT, "at most");

  OK(serry_engine_unregister(b, &key, &error));
  offer(b, shown, 64, 0, NULL); /* the same memory, with another owner */
  t = one(SERRY_READ, key, 0, 8);
  EXPECT(serry_engine_transfer(peer, &t, &error) == SERRY_ERR_KEY);

  const pid_t child = fork();
  if (!child) _exit(serry_engine_transfer(peer, &t, &error));
  int status;
  EXPECT(waitpid(child, &status, 0) == child && WEXITSTATUS(status) == SERRY_ERR_FORK);

  char *address = strdup(describe(b).address);
  serry_engine_config config = {.size = sizeof config, .listen = address};
  serry_engine second;
  REFUSED(serry_engine_open(&config, 0, &second, &error), SERRY_ERR_SYSTEM, "in use");
  serry_engine_peer_free(peer);
  OK(serry_engine_close(b, &error));
  REFUSED(serry_engine_connect(open_engine(), address, 0, &peer, &error), SERRY_ERR_PEER_LOST, address);
  free(address);
}

static int interrupt(void) { return 1; }

static void stopped(void) {
  const pair p = start_target();
  serry_transfer t = one(SERRY_WRITE, p.key, 0, 4096);
  OK(serry_engine_transfer(p.peer, &t, &error));
  EXPECT(!kill(p.pid, SIGSTOP) && waitpid(p.pid, NULL, WUNTRACED) == p.pid);
  serry_batch batch;
  int done = 1;
  OK(serry_engine_submit(p.peer, &t, &batch, &error));
  REFUSED(serry_engine_wait(batch, 20 * MS, &error), SERRY_ERR_TIMEOUT, "wait again");
  OK(serry_engine_poll(batch, &done, &error));
  EXPECT(!done);
  EXPECT(serry_engine_cancel(batch, &error) == SERRY_ERR_CANCELED);
  EXPECT(error.may_land || strcmp(getenv("SERRY_LINKS"), "tcp"));
  serry_engine_batch_free(batch);

  t.timeout = 20 * MS;
  OK(serry_engine_submit(p.peer, &t, &batch, &error));
  EXPECT(serry_engine_wait(batch, 0, &error) == SERRY_ERR_LATE);
  t.timeout = 0;
  serry_set_interrupt(interrupt);
  EXPECT(serry_engine_transfer(p.peer, &t, &error) == SERRY_ERR_INTERRUPTED);
  serry_set_interrupt(NULL);

  EXPECT(!kill(p.pid, SIGKILL) && waitpid(p.pid, NULL, 0) == p.pid);
  EXPECT(serry_engine_transfer(p.peer, &t, &error) == SERRY_ERR_PEER_LOST);
}

/* writes checks that the engine a can write into the engine b, which it knows by name. */
static void writes(serry_engine a, serry_engine b, const char *name) {
  serry_transfer t = one(SERRY_WRITE, offer(b, shown, 8, 0, NULL), 0, 8);
  t.unregistered_local = 1;
  local[7]++;
  OK(serry_engine_transfer(connect_to(a, name), &t, &error));
  EXPECT(shown[7] == local[7]);
}

static void names(const char *url) {
  serry_engine_config config = {.size = sizeof config, .name = "decoder", .metadata = url};
  serry_engine a, b, twin;
  OK(serry_engine_open(&config, 0, &b, &error));
  REFUSED(serry_engine_open(&config, 0, &twin, &error), SERRY_ERR_NAME_TAKEN, "decoder");
  config.name = "prefiller";
  OK(serry_engine_open(&config, 0, &a, &error));
  writes(a, b, "decoder");
  OK(serry_engine_close(a, &error));
  OK(serry_engine_close(b, &error));
}

static void tls(const char *pem) {
  serry_engine_config config = {.size = sizeof config, .tls_cert = pem, .tls_key = pem};
  serry_engine a, b;
  serry_peer peer;
  REFUSED(serry_engine_open(&config, 0, &a, &error), SERRY_ERR_ARGUMENT, "tls_ca");
  config.tls_ca = pem;
  OK(serry_engine_open(&config, 0, &a, &error));
  OK(serry_engine_open(&config, 0, &b, &error));
  writes(a, b, describe(b).address);
  EXPECT(serry_engine_connect(open_engine(), describe(b).address, 0, &peer, &error) != SERRY_OK && strstr(error.text, "TLS"));
}

/* A world on an engine's listeners, and the engine, each outlive the other. */
static void shared(void) {
  const serry_engine engine = open_engine();
  serry_config config = {.size = sizeof config, .engine = engine};
  serry_group world;
  OK(serry_join(&config, 0, &world, NULL, &error));
  OK(serry_leave(world, 0, &error));
  writes(open_engine(), engine, describe(engine).address);
  config.name = "second";
  OK(serry_join(&config, 0, &world, NULL, &error));
  char *address = strdup(describe(engine).address);
  OK(serry_engine_close(engine, &error));
  serry_engine_config again = {.size = sizeof again, .listen = address};
  serry_engine other;
  REFUSED(serry_engine_open(&again, 0, &other, &error), SERRY_ERR_SYSTEM, "in use"); /* the world has the port */
  serry_call barrier = {.size = sizeof barrier, .op = SERRY_OP_BARRIER};
  OK(serry_run(world, &barrier, NULL, &error));
  REFUSED(serry_join(&config, 0, &world, NULL, &error), SERRY_ERR_HANDLE, "no such engine");
  free(address);
}

int main(int argc, char **argv) {
  EXPECT(argc == 3);
  self = argv[0];
  const char *name = argv[1];
  if (!strcmp(name, "target")) target(argv[2]);
  else if (!strcmp(name, "batches")) batches();
  else if (!strcmp(name, "refusals")) refusals();
  else if (!strcmp(name, "stopped")) stopped();
  else if (!strcmp(name, "names")) names(argv[2]);
  else if (!strcmp(name, "tls")) tls(argv[2]);
  else if (!strcmp(name, "shared")) shared();
  else EXPECT(!"a known test");
}
