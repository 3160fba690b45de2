/* serry_kv.h: the KV store, a pool of memory and disks that its clients contribute. The conventions of serry.h apply. */
#ifndef SERRY_KV_H
#define SERRY_KV_H

#include "serry_engine.h"

#ifdef __cplusplus
extern "C" {
#endif

/* The pool is a cache: it evicts objects unless they are pinned. A get returns the whole value of the latest completed put, or an error.
 *
 *     serry_kv_open(&config, &kv, &error);
 *     serry_kv_put(kv, "key", 3, value, bytes, NULL, &error);
 *     serry_kv_get(kv, "key", 3, buffer, capacity, &bytes, &error);
 *
 * A key is 1 to SERRY_KV_MAX_KEY arbitrary bytes, and a value has at least one byte. Buffers may be any memory, and are not touched
 * after their call has returned. They may be on a GPU (which has not run on a real one): synchronise their stream before the call.
 * Only serry_kv_open asks the interrupt check; serry_kv_close ends the other calls. */
typedef uint64_t serry_kv;

#define SERRY_KV_MAX_KEY 4096
#define SERRY_KV_MAX_REPLICAS 8

/* Codes of these functions, besides those of serry_code. */
enum {
  SERRY_ERR_NOT_FOUND = 64,
  SERRY_ERR_EXISTS = 65, /* a put has left the existing value as it is */
  SERRY_ERR_NO_SPACE = 66, /* until the put's deadline */
  SERRY_ERR_TOO_LARGE = 67, /* for the pool; also if no client contributes memory */
  SERRY_ERR_QUOTA = 68, /* the tenant's quota is used up, or the master requires one and it has none */
  SERRY_ERR_LEASED = 69, /* only with SERRY_KV_KEEP_LEASED */
  SERRY_ERR_SHORT_BUFFER = 70, /* the object's size is returned with it */
  SERRY_ERR_CORRUPT = 71, /* no replica matches its checksum */
  SERRY_ERR_UNAVAILABLE = 72, /* no master answered in time; nothing was changed */
  SERRY_ERR_UNCERTAIN = 73, /* the master may have applied the put or removal; it is safe to repeat it */
  SERRY_ERR_TRANSFER = 74, /* the data could not be moved */
  SERRY_ERR_CHANGED = 75, /* the object was replaced while the master restarted, so its lease has ended */
  SERRY_ERR_VERSION = 76 /* the master is of another version */
};

typedef struct serry_kv_config {
  uint32_t size;
  uint32_t no_verify; /* 1: gets skip the checksum; they still verify the version */
  /* "host:port", or "etcd://host:2379,host2:2379" for masters that elect a leader. NULL: the client runs a master of its own, which
   * other processes of the host reach at serry_kv_info.master. */
  const char *master;
  const char *cluster; /* tells pools apart that share an etcd; NULL: "default" */
  const char *tenant; /* the namespace of keys; NULL: "default" */
  const char *name; /* of the memory and disk that this client contributes; NULL: "host:port" of its engine */
  uint64_t memory; /* bytes to contribute; they are committed as they are used */
  const char *disk_dir; /* a directory to contribute as an SSD tier, or NULL */
  uint64_t disk_bytes; /* the most that it may hold; 0: 90% of its used plus free space */
  int64_t timeout; /* how long a call waits for the master, for space or for an owner; 0: 30 s */
  serry_engine engine; /* an engine to share, which must stay open until serry_kv_close has returned; 0: the client opens one */
  /* Its listen, secret, tls_*, only_tcp, only_rdma and devices apply; secret and tls_* also towards the master. May be NULL. */
  const serry_engine_config *transport;
} serry_kv_config;

typedef struct serry_kv_info {
  uint32_t size;
  uint32_t connected; /* 1: the master has answered recently */
  const char *name, *master; /* valid until the client is closed */
  uint64_t puts, put_bytes, gets, get_bytes, misses; /* of this client */
  uint64_t disk_reads, failovers; /* stripes that came from a disk; that were read again after an error */
} serry_kv_info;

/* serry_kv_open returns when the contributed memory and disk are in the pool. config may be NULL. */
SERRY_API int serry_kv_open(const serry_kv_config *config, serry_kv *kv, serry_error *error);
SERRY_API int serry_kv_describe(serry_kv kv, serry_kv_info *info, serry_error *error);

/* serry_kv_mount_disk contributes one more disk until the client is closed. path and bytes are as disk_dir and disk_bytes. */
SERRY_API int serry_kv_mount_disk(serry_kv kv, const char *path, uint64_t bytes, serry_error *error);

/* serry_kv_close ends the client's calls, leases and uploads, unregisters its buffers, and withdraws its memory with the replicas in it.
 * It fails if hard pins in that memory could be neither moved nor saved. The client is closed all the same. */
SERRY_API int serry_kv_close(serry_kv kv, serry_error *error);

/* Registered buffers save system calls, and a copy over RDMA. They must not overlap, and must stay mapped until they are unregistered. */
SERRY_API int serry_kv_register(serry_kv kv, void *data, uint64_t bytes, serry_error *error);
SERRY_API int serry_kv_unregister(serry_kv kv, void *data, serry_error *error);

enum {
  SERRY_KV_REPLACE = 1, /* the put is an upsert; readers get the old value until the new one is complete */
  SERRY_KV_KEEP_LEASED = 2 /* the removal spares objects that were looked up within the master's lease time */
};

enum {
  SERRY_KV_KEEP_PIN = 0, /* that of the replaced object, or none */
  SERRY_KV_NO_PIN = 1,
  SERRY_KV_SOFT_PIN = 2, /* evicted last; it ends if the object is not used for pin_time */
  SERRY_KV_HARD_PIN = 3 /* never evicted */
};

/* Options of puts and removals. NULL means the defaults. */
typedef struct serry_kv_options {
  uint32_t size;
  uint32_t flags; /* SERRY_KV_REPLACE, SERRY_KV_KEEP_LEASED */
  uint32_t replicas; /* copies in memory, each with another client; 0: as many as the replaced object had, or 1 */
  uint32_t pin;
  int64_t pin_time; /* 0: the master's default */
  int64_t space_wait; /* limits the wait for space; 0: the client's timeout */
  const char *preferred; /* names of the clients whose memory is used first, separated by commas, or NULL */
} serry_kv_options;

SERRY_API int serry_kv_put(serry_kv kv, const void *key, size_t key_bytes, const void *value, uint64_t bytes,
                           const serry_kv_options *options, serry_error *error);

/* serry_kv_get sets *bytes to the size of the value. After an error the buffer holds anything. */
SERRY_API int serry_kv_get(serry_kv kv, const void *key, size_t key_bytes, void *buffer, uint64_t capacity, uint64_t *bytes,
                           serry_error *error);

/* serry_kv_exists sets *bytes to the size of the value, or to 0 if there is none. A value that exists is spared from eviction for the
 * master's lease time, unless a put finds nothing else to evict. */
SERRY_API int serry_kv_exists(serry_kv kv, const void *key, size_t key_bytes, uint64_t *bytes, serry_error *error);

SERRY_API int serry_kv_remove(serry_kv kv, const void *key, size_t key_bytes, const serry_kv_options *options, serry_error *error);

/* serry_kv_remove_matching removes the tenant's keys that contain a match of a regular expression (RE2). "" matches all. */
SERRY_API int serry_kv_remove_matching(serry_kv kv, const char *pattern, const serry_kv_options *options, uint64_t *removed,
                                       serry_error *error);

typedef struct serry_kv_buffer {
  void *data;
  uint64_t bytes;
} serry_kv_buffer;

/* One key of a batch. Fields that an operation does not use must be zero. */
typedef struct serry_kv_item {
  const void *key;
  uint32_t key_bytes;
  uint32_t buffer_count; /* at most SERRY_MAX_BATCH */
  const serry_kv_buffer *buffers; /* they hold the value, one after the other */
  const uint64_t *offsets; /* not NULL: the place of each buffer in the object */
  const char *group; /* not NULL: the objects of a group count as used, and are evicted, together */
  uint64_t handle; /* a lease or an upload */
  uint64_t bytes; /* the size of the whole object: a result, and the argument of SERRY_KV_BEGIN */
  int32_t code; /* the item's outcome */
  uint32_t reserved;
} serry_kv_item;

typedef enum serry_kv_op {
  SERRY_KV_PUT = 1, /* buffers, group */
  SERRY_KV_GET = 2, /* buffers; with offsets, ranges of one version; with the handle of a lease, that version, without asking the master */
  SERRY_KV_EXISTS = 3, /* SERRY_ERR_NOT_FOUND is the code of an item, but never of the call */
  SERRY_KV_REMOVE = 4,
  SERRY_KV_LEASE = 5, /* sets handle. That version stays readable, also if it is removed or replaced, until SERRY_KV_RELEASE */
  SERRY_KV_RELEASE = 6, /* ends handle, and clears it */
  SERRY_KV_BEGIN = 7, /* bytes, group; reserves the space, and sets handle to an upload, which a restart of the master ends */
  SERRY_KV_WRITE = 8, /* handle, buffers, offsets; each byte once, in any order and from any thread */
  SERRY_KV_COMMIT = 9, /* publishes the value, if all of it was written; ends handle, and clears it */
  SERRY_KV_ABORT = 10, /* frees the space; ends handle, and clears it */
  SERRY_KV_PROBE = 11, /* EXISTS that does not count as a use, and spares nothing from eviction */
  SERRY_KV_PREFETCH = 12 /* EXISTS that also starts to copy the objects that are only on a disk into memory */
} serry_kv_op;

/* serry_kv_batch applies one serry_kv_op to at most SERRY_MAX_BATCH items. Each succeeds or fails by itself, and the call returns the
 * first error. If the arguments are malformed, nothing is done and every item gets the call's code. */
SERRY_API int serry_kv_batch(serry_kv kv, int op, serry_kv_item *items, size_t count, const serry_kv_options *options, serry_error *error);

#ifdef __cplusplus
}
#endif

#endif
