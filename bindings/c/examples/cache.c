/* cache.c [MASTER]: stores a block that is in two buffers, and reads it back. Without MASTER the process is a pool of its own. */
#include "serry_kv.h"

#include <stdio.h>

int main(int argc, char **argv) {
  serry_error error = SERRY_INIT(serry_error);
  serry_kv_config config = SERRY_INIT(serry_kv_config);
  config.master = argc > 1 ? argv[1] : NULL;
  config.memory = 64 << 20;
  serry_kv kv;
  if (serry_kv_open(&config, &kv, &error)) return fprintf(stderr, "%s\n", error.text), 1;

  char keys[] = "keys ", values[] = "values";
  serry_kv_buffer parts[] = {{keys, sizeof keys - 1}, {values, sizeof values - 1}};
  serry_kv_item item = {.key = "block 0", .key_bytes = 7, .buffers = parts, .buffer_count = 2};
  int code = serry_kv_batch(kv, SERRY_KV_PUT, &item, 1, NULL, &error);
  if (code && code != SERRY_ERR_EXISTS) return fprintf(stderr, "%s\n", error.text), 1;

  const char *wanted[] = {"block 0", "block 1"};
  for (int i = 0; i < 2; i++) {
    char block[64];
    uint64_t bytes;
    code = serry_kv_get(kv, wanted[i], 7, block, sizeof block, &bytes, &error);
    if (code && code != SERRY_ERR_NOT_FOUND) return fprintf(stderr, "%s\n", error.text), 1;
    printf("%s: %.*s\n", wanted[i], code ? 7 : (int)bytes, code ? "missing" : block);
  }
  return serry_kv_close(kv, &error);
}
