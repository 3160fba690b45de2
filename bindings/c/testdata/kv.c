/* kv.c FOLDER: tests of serry_kv_*. One client has the master and the memory, and another one makes the calls. */
#include "rank.h"

#include "serry_kv.h"

#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

enum { LARGE = 3 << 20, POOL = 16 << 20 };

static char source[LARGE], target[LARGE];
static const serry_kv_options upsert = {.size = sizeof upsert, .flags = SERRY_KV_REPLACE};

static serry_kv_info describe(serry_kv kv) {
  serry_kv_info info = SERRY_INIT(serry_kv_info);
  OK(serry_kv_describe(kv, &info, &error));
  return info;
}

static serry_kv_item item_of(const char *key, const serry_kv_buffer *buffers, uint32_t count) {
  return (serry_kv_item){.key = key, .key_bytes = (uint32_t)strlen(key), .buffers = buffers, .buffer_count = count};
}

static int holds(serry_kv kv, const char *key, const char *value) {
  uint64_t bytes;
  OK(serry_kv_get(kv, key, strlen(key), target, sizeof target, &bytes, &error));
  return bytes == strlen(value) && !memcmp(target, value, bytes);
}

static void single(serry_kv kv) {
  uint64_t bytes;
  OK(serry_kv_put(kv, "a", 1, "first", 5, NULL, &error));
  REFUSED(serry_kv_put(kv, "a", 1, "second", 6, NULL, &error), SERRY_ERR_EXISTS, "\"a\"");
  EXPECT(holds(kv, "a", "first"));
  OK(serry_kv_put(kv, "a", 1, "0123456789", 10, &upsert, &error));
  REFUSED(serry_kv_get(kv, "a", 1, NULL, 0, &bytes, &error), SERRY_ERR_SHORT_BUFFER, "10");
  EXPECT(bytes == 10 && holds(kv, "a", "0123456789"));

  for (int i = 0; i < LARGE; i++) source[i] = (char)(i * 7 + i / 251);
  OK(serry_kv_register(kv, source, LARGE, &error));
  REFUSED(serry_kv_register(kv, source + 1, 10, &error), SERRY_ERR_ARGUMENT, "overlap");
  OK(serry_kv_put(kv, "\0\xff", 2, source, LARGE, NULL, &error));
  OK(serry_kv_unregister(kv, source, &error));
  REFUSED(serry_kv_unregister(kv, source, &error), SERRY_ERR_ARGUMENT, "no registered buffer");
  OK(serry_kv_get(kv, "\0\xff", 2, target, LARGE, &bytes, &error));
  EXPECT(bytes == LARGE && !memcmp(source, target, LARGE));

  const serry_kv_options keep = {.size = sizeof keep, .flags = SERRY_KV_KEEP_LEASED};
  OK(serry_kv_exists(kv, "\0\xff", 2, &bytes, &error));
  EXPECT(bytes == LARGE);
  REFUSED(serry_kv_remove(kv, "\0\xff", 2, &keep, &error), SERRY_ERR_LEASED, "remove");
  OK(serry_kv_remove(kv, "\0\xff", 2, NULL, &error));
  OK(serry_kv_exists(kv, "\0\xff", 2, &bytes, &error));
  EXPECT(bytes == 0);
  REFUSED(serry_kv_get(kv, "\0\xff", 2, target, LARGE, NULL, &error), SERRY_ERR_NOT_FOUND, "get");
  EXPECT(describe(kv).puts == 3 && describe(kv).misses == 1 && describe(kv).connected);
}

static void batches(serry_kv kv) {
  const serry_kv_buffer parts[] = {{"ab", 2}, {NULL, 0}, {"cde", 3}};
  serry_kv_item puts[] = {item_of("b1", parts, 3), item_of("a", parts, 1), item_of("b2", parts + 2, 1)};
  puts[0].group = puts[2].group = "request";
  REFUSED(serry_kv_batch(kv, SERRY_KV_PUT, puts, 3, NULL, &error), SERRY_ERR_EXISTS, "\"a\"");
  EXPECT(puts[0].code == SERRY_OK && puts[1].code == SERRY_ERR_EXISTS && puts[2].code == SERRY_OK);

  char out[9] = {0};
  const serry_kv_buffer into[] = {{out + 4, 1}, {out, 4}, {out + 5, 1}, {out + 6, 2}};
  serry_kv_item gets[] = {item_of("b1", into, 2), item_of("a", into + 2, 2), item_of("b2", NULL, 0)};
  gets[1].offsets = (const uint64_t[]){9, 3};
  REFUSED(serry_kv_batch(kv, SERRY_KV_GET, gets, 3, NULL, &error), SERRY_ERR_SHORT_BUFFER, "\"b2\"");
  EXPECT(!strcmp(out, "bcdea934") && gets[0].bytes == 5 && gets[1].bytes == 10 && gets[2].bytes == 3);

  serry_kv_item keys[] = {item_of("none", NULL, 0), item_of("b2", NULL, 0)};
  for (int probe = 0; probe < 2; probe++) {
    OK(serry_kv_batch(kv, probe ? SERRY_KV_PROBE : SERRY_KV_EXISTS, keys, 2, NULL, &error));
    EXPECT(keys[0].code == SERRY_ERR_NOT_FOUND && keys[1].code == SERRY_OK && keys[1].bytes == 3);
  }
  OK(serry_kv_batch(kv, SERRY_KV_REMOVE, keys + 1, 1, NULL, &error));
  uint64_t removed;
  OK(serry_kv_remove_matching(kv, "^b[0-9]$", NULL, &removed, &error));
  EXPECT(removed == 1);
}

static void leases(serry_kv kv, serry_kv other) {
  char old[11] = {0};
  serry_kv_item item = item_of("a", NULL, 0);
  OK(serry_kv_batch(kv, SERRY_KV_LEASE, &item, 1, NULL, &error));
  EXPECT(item.handle && item.bytes == 10);
  OK(serry_kv_put(other, "a", 1, "new", 3, &upsert, &error));
  item.buffers = &(serry_kv_buffer){old, 10}, item.buffer_count = 1;
  OK(serry_kv_batch(kv, SERRY_KV_GET, &item, 1, NULL, &error));
  EXPECT(!strcmp(old, "0123456789") && holds(kv, "a", "new"));
  REFUSED(serry_kv_batch(other, SERRY_KV_GET, &item, 1, NULL, &error), SERRY_ERR_HANDLE, "no such lease");
  REFUSED(serry_kv_batch(kv, SERRY_KV_COMMIT, &item, 1, NULL, &error), SERRY_ERR_HANDLE, "no such lease");
  serry_kv_item stale = item;
  OK(serry_kv_batch(kv, SERRY_KV_RELEASE, &item, 1, NULL, &error));
  EXPECT(!item.handle);
  REFUSED(serry_kv_batch(kv, SERRY_KV_GET, &stale, 1, NULL, &error), SERRY_ERR_HANDLE, "no such lease");
}

static void uploads(serry_kv kv) {
  serry_kv_item items[] = {item_of("whole", NULL, 0), item_of("partial", NULL, 0), item_of("aborted", NULL, 0)};
  for (int i = 0; i < 3; i++) items[i].bytes = 4;
  OK(serry_kv_batch(kv, SERRY_KV_BEGIN, items, 3, NULL, &error));
  const serry_kv_buffer halves[] = {{"cd", 2}, {"ab", 2}};
  const uint64_t offsets[] = {2, 0};
  for (int i = 0; i < 3; i++) items[i].buffers = halves, items[i].offsets = offsets, items[i].buffer_count = 1;
  OK(serry_kv_batch(kv, SERRY_KV_WRITE, items, 3, NULL, &error));
  items[0].buffers++, items[0].offsets++;
  OK(serry_kv_batch(kv, SERRY_KV_WRITE, items, 1, NULL, &error));
  REFUSED(serry_kv_batch(kv, SERRY_KV_COMMIT, items, 2, NULL, &error), SERRY_ERR_ARGUMENT, "\"partial\"");
  OK(serry_kv_batch(kv, SERRY_KV_ABORT, items + 2, 1, NULL, &error));
  EXPECT(!items[0].handle && !items[1].handle && !items[2].handle && holds(kv, "whole", "abcd"));
  uint64_t removed;
  OK(serry_kv_remove_matching(kv, "partial|aborted", NULL, &removed, &error));
  EXPECT(removed == 0);
}

static void refusals(serry_kv kv) {
  char *hole = mmap(NULL, 2 * POOL, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  REFUSED(serry_kv_put(kv, "x", 1, hole, 100, NULL, &error), SERRY_ERR_ARGUMENT, "memory");
  REFUSED(serry_kv_put(kv, "x", 1, (void *)8, 100, NULL, &error), SERRY_ERR_ARGUMENT, "memory");
  REFUSED(serry_kv_get(kv, "a", 1, hole, 100, NULL, &error), SERRY_ERR_ARGUMENT, "memory");
  REFUSED(serry_kv_get(kv, "a", 1, "read-only", 9, NULL, &error), SERRY_ERR_ARGUMENT, "memory");
  EXPECT(!mprotect(hole, 2 * POOL, PROT_READ));
  REFUSED(serry_kv_put(kv, "x", 1, hole, 2 * POOL, NULL, &error), SERRY_ERR_TOO_LARGE, "\"x\"");
  REFUSED(serry_kv_put(kv, "", 0, "v", 1, NULL, &error), SERRY_ERR_ARGUMENT, "key");
  REFUSED(serry_kv_put(kv, NULL, 1, "v", 1, NULL, &error), SERRY_ERR_ARGUMENT, "key");
  REFUSED(serry_kv_put(kv, source, SERRY_KV_MAX_KEY + 1, "v", 1, NULL, &error), SERRY_ERR_ARGUMENT, "4096");
  REFUSED(serry_kv_put(kv, "x", 1, "v", 1, &(serry_kv_options){.flags = 1}, &error), SERRY_ERR_ARGUMENT, "SERRY_INIT");
  REFUSED(serry_kv_remove_matching(kv, "(", NULL, NULL, &error), SERRY_ERR_ARGUMENT, "(");
  serry_kv_item items[] = {item_of("x", &(serry_kv_buffer){"v", 1}, 1), item_of("y", NULL, 1)};
  REFUSED(serry_kv_batch(kv, SERRY_KV_PUT, items, 2, NULL, &error), SERRY_ERR_ARGUMENT, "buffers");
  EXPECT(items[0].code == SERRY_ERR_ARGUMENT);
  REFUSED(serry_kv_batch(kv, 0, items, 1, NULL, &error), SERRY_ERR_ARGUMENT, "serry_kv_op");

  const serry_kv_options pinned = {.size = sizeof pinned, .pin = SERRY_KV_HARD_PIN, .space_wait = 1000000};
  OK(serry_kv_put(kv, "x", 1, hole, POOL / 4 * 3, &pinned, &error));
  REFUSED(serry_kv_put(kv, "y", 1, hole, POOL / 2, &pinned, &error), SERRY_ERR_NO_SPACE, "\"y\"");

  const pid_t child = fork();
  if (!child) _exit(serry_kv_put(kv, "z", 1, "v", 1, NULL, &error) != SERRY_ERR_FORK);
  int status;
  EXPECT(waitpid(child, &status, 0) == child && status == 0);
}

/* A client with a disk opens twice on one directory. */
static void disk(const char *folder) {
  const serry_kv_config config = {.size = sizeof config, .memory = POOL, .disk_dir = folder, .disk_bytes = 16 * POOL};
  char second[4096];
  snprintf(second, sizeof second, "%s/second", folder);
  for (int round = 0; round < 2; round++) {
    serry_kv kv;
    OK(serry_kv_open(&config, &kv, &error));
    OK(serry_kv_mount_disk(kv, second, 16 * POOL, &error));
    REFUSED(serry_kv_mount_disk(kv, NULL, 0, &error), SERRY_ERR_ARGUMENT, "want a path");
    for (char key = 0; key < 10 && !round; key++) OK(serry_kv_put(kv, &key, 1, source, LARGE, NULL, &error));
    OK(serry_kv_get(kv, "", 1, memset(target, 0, LARGE), LARGE, NULL, &error));
    EXPECT(!memcmp(source, target, LARGE) && (!round || describe(kv).disk_reads > 0));
    serry_kv_item keys[] = {item_of("\1", NULL, 0), item_of("none", NULL, 0)};
    OK(serry_kv_batch(kv, SERRY_KV_PREFETCH, keys, 2, NULL, &error));
    EXPECT(keys[0].bytes == LARGE && keys[1].code == SERRY_ERR_NOT_FOUND);
    OK(serry_kv_close(kv, &error));
  }
}

int main(int argc, char **argv) {
  EXPECT(argc == 2);
  serry_kv owner, kv;
  serry_engine engine;
  OK(serry_kv_open(&(serry_kv_config){.size = sizeof(serry_kv_config), .name = "owner", .memory = POOL}, &owner, &error));
  EXPECT(!strcmp(describe(owner).name, "owner"));
  OK(serry_engine_open(NULL, 0, &engine, &error));
  OK(serry_kv_open(&(serry_kv_config){.size = sizeof(serry_kv_config), .master = describe(owner).master, .engine = engine}, &kv, &error));
  single(kv);
  batches(kv);
  leases(kv, owner);
  uploads(kv);
  refusals(kv);

  OK(serry_kv_register(kv, source, LARGE, &error));
  OK(serry_kv_close(kv, &error));
  REFUSED(serry_kv_close(kv, &error), SERRY_ERR_HANDLE, "no such store client");
  serry_key key; /* the shared engine lives on, without the client's buffers */
  OK(serry_engine_register(engine, &(serry_memory){.size = sizeof(serry_memory), .data = source, .bytes = LARGE}, &key, &error));
  OK(serry_engine_close(engine, &error));
  OK(serry_kv_close(owner, &error));
  disk(argv[1]);
  return 0;
}
