/* mooncake.h: what mooncake.engine, mooncake.store and libtransfer_engine.so call. It is private, and may change in any release.
 *
 * The functions return Mooncake's codes, 0 or a negative number, and log the reason of an error on stderr. A notification is JSON:
 * {"name": ..., "notify_msg": ...}. */
#ifndef SERRY_MOONCAKE_H
#define SERRY_MOONCAKE_H

#include "serry.h"

/* The handle is also valid as serry_config.engine. */
SERRY_API int serry_mooncake_open(const char *name, const char *metadata, const char *protocol, const char *devices, uint64_t *engine,
                                  int *port);
SERRY_API void serry_mooncake_close(uint64_t engine);

SERRY_API int serry_mooncake_register(uint64_t engine, const uint64_t *addresses, const uint64_t *sizes, size_t count);
SERRY_API int serry_mooncake_unregister(uint64_t engine, const uint64_t *addresses, size_t count);

/* entries holds count local addresses, then count remote addresses, then count sizes. notification may be NULL. With batch NULL the
 * call waits for the end of the transfer; otherwise it stores a handle for serry_mooncake_status. stream is as in
 * serry_transfer. */
SERRY_API int serry_mooncake_transfer(uint64_t engine, const char *peer, int op, const uint64_t *entries, size_t count,
                                      const char *notification, uint64_t *batch, uintptr_t stream);

/* serry_mooncake_status returns 0 (running), 1 (done), -1 (failed) or -2 (timed out). All but 0 end the handle. */
SERRY_API int serry_mooncake_status(uint64_t engine, uint64_t batch, int wait);

/* serry_mooncake_first_buffer returns 0 after an error. */
SERRY_API uint64_t serry_mooncake_first_buffer(uint64_t engine, const char *peer);
SERRY_API int serry_mooncake_bear_pauses(uint64_t engine);
SERRY_API int serry_mooncake_probe(uint64_t engine, const char *peer);

/* serry_mooncake_alloc returns registered memory that peers on this host can map, or 0. It lasts until the engine is closed. */
SERRY_API uintptr_t serry_mooncake_alloc(uint64_t engine, size_t bytes);
SERRY_API int serry_mooncake_free(uint64_t engine, uintptr_t address);

/* serry_mooncake_copy copies within this process. Either side may be GPU memory. */
SERRY_API int serry_mooncake_copy(uint64_t engine, uintptr_t to, uintptr_t from, size_t bytes);

/* serry_mooncake_notifications returns a JSON array, for serry_free, or NULL if none has arrived. */
SERRY_API char *serry_mooncake_notifications(uint64_t engine);

/* What libtransfer_engine.so calls. transfer_engine_c.h has the structs and the meanings. */
struct notify_msg;
struct transfer_request;
struct transfer_status;
SERRY_API int serry_mooncake_address(uint64_t engine, char *text, size_t capacity);
SERRY_API int serry_mooncake_register_private(uint64_t engine, uint64_t address, uint64_t size);
SERRY_API int32_t serry_mooncake_segment(uint64_t engine, const char *peer);
SERRY_API int serry_mooncake_notify(uint64_t engine, uint64_t segment, struct notify_msg *notification);
SERRY_API struct notify_msg *serry_mooncake_take_notifications(uint64_t engine, int *count);
SERRY_API uint64_t serry_mooncake_tasks_new(uint64_t engine);
SERRY_API int serry_mooncake_tasks_submit(uint64_t engine, uint64_t batch, struct transfer_request *requests, size_t count,
                                          struct notify_msg *notification);
SERRY_API int serry_mooncake_tasks_status(uint64_t engine, uint64_t batch, int all, size_t request, struct transfer_status *status);
SERRY_API int serry_mooncake_tasks_free(uint64_t engine, uint64_t batch);

/* The store. op is a serry_kv_op. A result is a negative code, or else the bytes of the object (GET, LEASE, lookups), the bytes of the
 * ranges (GET with offsets, WRITE), or 0. options is NULL or points to 6 words (flags, replicas, replicas on devices, pin, pin time
 * in milliseconds, bytes of text), followed by that text: the preferred segments, each ended by a null character. */

/* config is the JSON of mooncakeStoreConfig. engine is 0 or a handle of serry_mooncake_open. It returns a handle or a code. */
SERRY_API int64_t serry_mooncake_store_open(const char *config, uint64_t engine);
/* It returns 0, or a negative code if hard pins were lost. The store is closed either way. */
SERRY_API int serry_mooncake_store_close(uint64_t store);

/* An op of the store is a serry_kv_op, or this one, for store.Client.NamePrompt. */
enum { SERRY_MOONCAKE_NAME_PROMPT = 100 };

/* handle is NULL, or points to a lease: LEASE sets it, and GET reads that version and releases it. */
SERRY_API int64_t serry_mooncake_store_one(uint64_t store, int op, const void *key, size_t key_bytes, const void *data, uint64_t bytes,
                                           const void *options, uint64_t *handle);

/* The columns of a batch, each of them NULL if it is not used. */
typedef struct serry_mooncake_columns {
  uint64_t count;
  const char *keys, *groups; /* one after the other */
  const uint64_t *key_bytes, *group_bytes;
  const uint64_t *buffer_counts; /* NULL: each key has one buffer, or none without addresses */
  const uint64_t *addresses, *sizes, *offsets; /* by buffer; BEGIN has a size for each key */
  uint64_t *handles;
  int64_t *results;
} serry_mooncake_columns;

/* It returns 0, or a code that applies to all keys. */
SERRY_API int serry_mooncake_store_batch(uint64_t store, int op, const serry_mooncake_columns *columns, const void *options);

/* serry_mooncake_store_keys is a batch of keys alone, with a NUL between each two. Lookups give 1 or 0. It returns 0, a code that
 * applies to all keys, or 1 without doing anything if there are not count keys. */
SERRY_API int serry_mooncake_store_keys(uint64_t store, int op, const void *keys, size_t key_bytes, size_t count, const void *options,
                                        int64_t *results);

/* serry_mooncake_store_control runs a rare call. Request and answer are JSON; the answer is for serry_free, and NULL after a fork. */
SERRY_API char *serry_mooncake_store_control(uint64_t store, const char *request);

#endif
